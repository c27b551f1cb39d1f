"""TIPC as transport and as membership, in a Linux in user mode. Its three nodes are network namespaces on one bridge.

python -m tests.tipc [--only PART]

sockets      the suite for transports over `tipc` and `tcp`, planted bugs, and what is visible on the wire
cluster      three corralds move from `tcp` to `tipc`, and recover a lock and a mount after a bearer is cut
demo         `corral demo --quick --transport tipc`
membership   corral's program for `[cman] provider = "tipc"` reports a killed program and a cut link
"""
