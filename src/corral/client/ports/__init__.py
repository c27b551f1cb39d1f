"""The client side of ports and services."""
