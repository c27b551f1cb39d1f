"""The process that serves a mount (`process.py`), and the code that starts, finds and ends such processes."""
