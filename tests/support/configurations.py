"""A cluster.toml as an operator writes it, with comments and with secrets in each kind of place."""

from corral.config.schema import parse

TEXT = """\
# The cluster in the cellar.
[cluster]
name = "home"
uuid = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27"
detect = 2  # the switch is slow

[[node]]
id = 1
name = "alpha"
address = "192.0.2.1:7400"

[[node]]  # the loud one
id = 2
name = "beta.example.org"
address = "192.0.2.2:7400"

[[node]]
id = 3
address = "192.0.2.3:7400"

[[fence.devices]]
name = "pdu"
agent = "fence_apc"
parameters = { ip = "192.0.2.9", ipport = 23, password = "planted-one" }  # rack 4

[[fence.devices]]
name = "operator"
agent = "manual"

[fence.nodes]
1.methods = [{ name = "power", devices = [{ device = "pdu", parameters = { plug = 1 } }] }]
2.methods = [{ name = "power", devices = [[
    { device = "pdu", parameters = { plug = 2, community = "planted-two" } },
    { device = "pdu", parameters = { plug = 3, community = "planted-three" } },
]] }]
3.methods = [{ name = "by-hand", devices = ["operator"] }]
"""
CONFIG = parse(TEXT, "cluster.toml")
