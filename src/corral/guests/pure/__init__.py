"""The records of guests and the rules for them, without I/O."""
