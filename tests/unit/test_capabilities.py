"""Each branch for an earlier version names an entry of the one table of capabilities."""

import re
from pathlib import Path

from corral.base.capabilities import Capability
from corral.cman import recovery_wire
from corral.comm import wire
from corral.gfs.locking.features import SUPPORTED
from tests.support import manual

SOURCES = {path: path.read_text() for path in (Path(__file__).parents[2] / "src").rglob("*.py")}
VAGUE = re.compile(r"\b(?:earlier|older)\s+(?:versions?|releases?)\b", re.IGNORECASE)
# These speak of the versions of a configuration, a block or a library, or of any release.
OTHERS = ("config/", "cli/config.py", "fsck/", "scrub/holder.py", "tooz.py", "former.py", "capabilities.py")


def test_no_source_speaks_of_an_earlier_version_without_its_capability():
    found = [
        f"{path}: {line.strip()}"
        for path, text in SOURCES.items()
        if not any(place in str(path) for place in OTHERS)
        for line in text.splitlines()
        if VAGUE.search(line.replace("the earlier version", ""))
    ]
    assert not found, "name an entry of base/capabilities.py:\n" + "\n".join(found)


def test_each_sign_on_the_wire_has_an_entry():
    bits = [
        name
        for module in (wire, recovery_wire)
        for name in vars(module)
        if re.fullmatch(r"FEATURE_\w+|\w+_SERVICE", name)
    ]
    assert len(bits) >= 5
    assert [bit for bit in bits if not any(bit in each.sign for each in Capability)] == []
    assert {each.name.lower() for each in Capability if "feature lock" in each.sign} == set(SUPPORTED)


def test_the_manual_has_the_table():
    rows = []
    for since in dict.fromkeys(each.since for each in Capability):
        rows.append(f"| {since} | {'; '.join(each.brings for each in Capability if each.since == since)} |")
    assert "\n".join(rows) in manual.page("upgrade.md").read_text(), "\n".join(rows)
