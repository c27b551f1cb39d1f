"""Fence agents, which cut a node off, run over `World.process`.

service.py   receives the engine's RunAttempt and CancelAttempt, and answers with AttemptDone
registry.py  agent name -> Agent
process.py, manual.py, dummy.py   built in
runner.py    any program of the FenceAgentAPI; metadata.py reads the metadata of such a program
package.py   any agent of a Python package; config/agents.py reads its proof and its settings
storage.py   this node's own key on storage that such programs guard; guarded.py compares a mounted disk with it
pacemaker.py asks Pacemaker; cib.py reads its devices, and catalog.py knows what they prove
"""
