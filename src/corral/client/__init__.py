"""The library with which an application uses the corrald and the lock service of its node."""
