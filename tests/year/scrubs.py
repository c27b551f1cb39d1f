"""Scrubs that follow each other on all nodes during the troubles. The disk is sound, so each finding is a violation."""

import itertools
import json
import subprocess
import sys
import threading

from tests.year.site import NODES, PATIENCE_S, Site


class Scrubs:
    """A scrub may fail, because its mount is killed or restarted. The next one then resumes it."""

    def __init__(self, site: Site) -> None:
        self.violations: list[str] = []
        self._site = site
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._repeat)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def _repeat(self) -> None:
        for node in itertools.cycle(NODES):
            self.scrub(node)
            if self._closed.wait(self._site.load.scrub_pause_s):
                return

    def scrub(self, node: int) -> None:
        command = [sys.executable, "-m", "corral.cli.main", "gfs", "scrub", self._site.mount(node), "--json"]
        command.append("--rate=1000")
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, timeout=2 * PATIENCE_S, start_new_session=True
            )
        except subprocess.TimeoutExpired:
            self.violations.append(f"a scrub on node {node} has not ended within {2 * PATIENCE_S} s")
            return
        if done.returncode == 0 and json.loads(done.stdout)["clean"]:
            self._site.recorder.note("scrubbed", f"node{node}")
        elif done.returncode != 1 or "Traceback" in done.stderr:
            self.violations.append(f"GFS-120: a scrub on node {node} has reported {done.stdout}{done.stderr}")
