"""Tools for a filesystem that no node has mounted, and the checks that no node has."""
