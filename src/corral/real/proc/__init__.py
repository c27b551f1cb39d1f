"""The processes of the real World."""
