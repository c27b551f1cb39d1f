"""Makes sync(2) and syncfs(2) commit a mount on every kernel (docs/internals/design/fuse/sync.md)."""
