"""The state of a cluster for its operator: the facts that corrald reports, and the views that are made from them."""
