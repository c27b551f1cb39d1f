"""Tools for a filesystem that no node has mounted, and the checks that it is not mounted."""
