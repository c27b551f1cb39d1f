"""Runs cman on a node: its links, the agreement on views, and the configuration that is in effect."""
