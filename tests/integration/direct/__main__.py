"""Plays rounds for some minutes: python -m tests.integration.direct [--minutes 30] [--seed N]"""

import argparse
import os
import random
import shutil
import sys
import tempfile
import time
from pathlib import Path

from tests.integration.direct.guest import HABITS
from tests.integration.direct.rounds import TROUBLES, site_in
from tests.support.real import mountns

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--minutes", type=float, default=30)
parser.add_argument("--seed", type=int, default=random.randrange(1 << 20))
options = parser.parse_args()
if os.geteuid() != 0:
    sys.exit("this test mounts filesystems; run it as root")

mountns.enter_own()
directory, end = Path(tempfile.mkdtemp(prefix="corral-direct-")), time.monotonic() + 60 * options.minutes
print(f"seed {options.seed}; a run that fails keeps its logs in {directory}", flush=True)
with site_in(directory, options.seed) as site:
    waiting = []
    while time.monotonic() < end:
        waiting = waiting or [*site.rng.sample(list(TROUBLES), len(TROUBLES)), "none", "none"]
        habits, trouble = site.rng.choices(HABITS, k=2), waiting.pop()
        print(f"{time.strftime('%T')} depths {[each.depth for each in habits]}, trouble: {trouble}", flush=True)
        site.play(habits, trouble, requests=300, cuts=(4, 4))
shutil.rmtree(directory)
print(f"no violation, and fsck is clean: {dict(site.totals)}")
