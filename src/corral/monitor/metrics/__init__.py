"""Prometheus metrics of one node (docs/guide/monitoring.md).

A process of its own serves them, not corrald: a scrape then costs corrald a few answers on its socket, and neither the
library nor a slow reader can delay a heartbeat. It also still answers when corrald does not.

asking.py       asks corrald, within a limit of time
families.py     makes metrics from the answers
serving.py      serves them by HTTP, or writes them to a file
rules.yml, dashboard.json    for Prometheus and Grafana
"""
