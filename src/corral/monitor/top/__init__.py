"""The command `corral top` shows the activity of the cluster in a terminal (docs/operate/monitoring.md).

following.py    takes snapshots and samples, each at its own pace
tables.py       the columns of each table, their order and filter
screen.py       one screen as lines of text, from the activity and the state of the keys
text.py         names and numbers that fit into a column and do not disturb the terminal

The data comes from `monitor/activity.py`, which knows nothing of terminals.
"""
