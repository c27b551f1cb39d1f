"""The troubles of a year in one run: all features are used at once, while two things at a time go wrong or change.

programs.py and script.sh use the mounts and write a history outside them, troubles.py disturbs the cluster, and
judge.py reads the history. site.py puts these together.
"""
