"""The commands that add, remove and maintain nodes. `commands.py` has the group `corral node`."""
