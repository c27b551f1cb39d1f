"""The metadata and the file data that a mount keeps in memory under its glocks."""
