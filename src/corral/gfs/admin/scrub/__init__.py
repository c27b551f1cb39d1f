"""The check of all metadata while the filesystem is in use (docs/internals/design/scrub.md)."""
