"""Process groups for programs. `group.py` has the API, and `connection.py` the socket that all groups share."""
