"""Finds the node whose network is at fault, so that a bad port costs no other node.

    links.py      which links of this node are silent or shaky
    find.py       which node all reports together point to
    removals.py   which member goes when a view must lose one
    returns.py    the suspect that operators see, and its growing wait before a return

These rules choose among views that are all safe. Promises, quorum, leases and fencing do not depend on them
(docs/internals/design/membership.md, The suspect).

CMAN-27  A fault of one node's network costs at most that node, if the other members are a quorum without it, and two of
         its links suffer within `detect`. The others serve again within three times `recover`. A single bad link costs
         one of its ends.
CMAN-28  Each exclusion of the suspect doubles its wait before a return, up to ten minutes. It does not wait when it is
         no longer the suspect, or when the quorum needs its vote.
"""
