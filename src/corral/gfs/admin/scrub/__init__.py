"""The check of all metadata while the filesystem is in use (docs/design/scrub.md)."""
