"""Answers the questions of operators and programs about a node. It begins with `status.py`."""
