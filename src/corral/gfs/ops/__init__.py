"""The operations of the filesystem on names and files."""
