"""The local sockets of a node: their messages and limits, and the shared page (docs/internals/format/ipc.md)."""
