"""The short and the long form of a test. Every run has the short one, unless the environment has LONG=1.

The long form has more seeds, more rounds, larger sizes and all combinations of parameters. No test exists only in it.
"""

import os

LONG = os.environ.get("LONG") == "1"


def sized(short, long):
    return long if LONG else short
