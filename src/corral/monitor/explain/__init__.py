"""Follows waits over all nodes to their causes, for `corral explain` (docs/recover/explain.md).

    target.py      finds what the operator has named: a pid, a path, a lock or a node
    gathering.py   asks the nodes, round by round, for the facts that the chains still lack
    facts.py       holds their answers, and lists the waits of all kinds in one form
    chains.py      follows a wait from holder to holder, and chooses the cause
    choice.py      chooses the waits of the target, and orders their chains
    network.py     names the suspect, and tells the story of a bad port
    sentences.py   makes the sentences and the document for --json

The last five are pure.
"""
