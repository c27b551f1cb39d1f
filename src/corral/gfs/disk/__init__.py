"""The structures on the shared disk (docs/internals/format/disk.md), and the device that a mount reads and writes."""
