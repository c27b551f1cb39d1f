"""Programs that report the membership of another cluster to corrald (docs/guide/membership.md)."""
