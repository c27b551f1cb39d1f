"""The configuration of a cluster: `schema.py` declares and checks cluster.toml, and `text.py` writes it."""
