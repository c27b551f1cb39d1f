"""The part of a mount's restart that happens in the filesystem (docs/design/restart.md)."""
