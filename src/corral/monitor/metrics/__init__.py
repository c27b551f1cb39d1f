"""Prometheus metrics of one node and of its cluster (docs/reference/metrics.md).

A process of its own serves them, not corrald: a scrape then costs corrald a few answers on its socket, and neither the
library nor a slow reader can delay a heartbeat. It also still answers when corrald does not.

scrape.py       takes the snapshot and the counters of this node
families.py     makes the metrics of this node, and adds the next two kinds
cluster.py      makes those of the mounts, waits and files of all nodes
health.py       makes those of the verdict
samples.py      collects samples in families
serving.py      serves them by HTTP, or writes them to a file
rules.yml, dashboard.json    for Prometheus and Grafana
"""
