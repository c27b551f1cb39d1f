"""Plays rounds for some minutes: python -m tests.year [--minutes 60] [--seed N]. A run that fails keeps its files."""

import argparse
import os
import random
import shutil
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from tests.support.real import mountns
from tests.year.troubles import run

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--minutes", type=float, default=60)
parser.add_argument("--seed", type=int, default=random.randrange(1 << 20))
options = parser.parse_args()
if os.geteuid() != 0:
    sys.exit("this test mounts filesystems; run it as root")

mountns.enter_own()
directory, end = Path(tempfile.mkdtemp(prefix="corral-year-")), time.monotonic() + 60 * options.minutes
print(f"seed {options.seed}, in {directory}", flush=True)
outcome = run(directory, options.seed, lambda _: time.monotonic() > end, partial(print, flush=True))
print(f"troubles: {dict(outcome.troubles)}\nevents: {dict(outcome.events)}", *outcome.violations[:50], sep="\n")
if outcome.violations:
    sys.exit(f"{len(outcome.violations)} violations; the history and the logs are in {directory}")
shutil.rmtree(directory)
print("no violation, and fsck is clean")
