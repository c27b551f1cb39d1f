"""Programs that report the membership of another cluster to corrald (docs/operate/membership.md)."""
