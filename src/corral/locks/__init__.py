"""The lock API of programs, over any backend that can submit requests. It begins with `space.py`."""
