"""The space that a clone holds alone: unshared.py DEVICE

The function takes paths of a mount, so this program shows only how it refuses other files."""

import sys

import corral

refusal = ""
try:
    corral.unshared_bytes(sys.argv[1], __file__)
except corral.ClusterError as error:
    refusal = str(error)
assert "cannot be compared" in refusal
