"""The steps of operations that correct the kernel's caches of names, sizes and pages
(docs/internals/design/fuse.md)."""
