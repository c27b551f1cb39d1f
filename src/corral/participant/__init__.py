"""A process that is itself a member of service groups, such as a mount or the lock service. It begins with
`participant.py` (docs/internals/design/processes.md)."""
