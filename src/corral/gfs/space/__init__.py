"""Allocates and counts blocks and inodes, and commits these changes."""
