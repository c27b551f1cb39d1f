"""Reads the certificates, the keys and the trusted CAs of a node."""
