"""The interface that each release offered to programs, scripts and configurations is there, with the same meaning."""

import copy
from typing import Any

import pytest

from tests.released import compare, surface
from tests.released.version import RELEASES, V0_1, Release

RELEASED: dict[str, Any] = V0_1.recorded("surface.json")


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_released_surface_is_still_there(release: Release) -> None:
    known = release.recorded("surface.json")
    missing = compare.surfaces(known, surface.surface_of(known["python"], release.folder))
    advice = "this would break programs of users; tests/released/__init__.py says what to do"
    assert not missing, "\n".join([advice, *missing])


def changed(path: str, value: Any) -> dict[str, Any]:
    """The released surface with another value at a path; None removes what is there."""
    whole = copy.deepcopy(RELEASED)
    inner: Any = whole
    *parents, last = path.split("/")
    for key in parents:
        inner = inner[key]
    if value is None:
        del inner[last]
    else:
        inner[last] = value
    return whole


CONNECT = "python/corral/connect"
LOCK = "python/corral.api.dlm/Lock/members"
UP = "commands/corral up/options"


@pytest.mark.parametrize(
    ("path", "value", "sentence"),
    [
        (CONNECT, None, "corral.connect cannot be imported"),
        (CONNECT, "= 5", "corral.connect was (path=None), and is = 5"),
        (CONNECT, "async (path=None)", "corral.connect was a plain function, and must be awaited"),
        (CONNECT, "(socket=None)", "corral.connect() has no parameter path"),
        (CONNECT, "(socket=None, path=None)", "corral.connect() takes path at another position"),
        (CONNECT, "(path=None, *, node)", "corral.connect() needs node, which released programs do not give"),
        (CONNECT, "(path='')", "corral.connect(): the default of path was None, and is ''"),
        (CONNECT, "(path)", "corral.connect(): the default of path was None, and is none"),
        (CONNECT, "(path=None, *, node=0)", None),
        ("python/corral/EX", "= 6", "corral.EX was 5, and is 6"),
        ("python/corral.api.comm/QUEUE_BYTES_MAX", "= 99999999", None),
        ("python/corral.api.fence/PROOF_NAMES", "= ('none', 'powered')", "corral.api.fence.PROOF_NAMES was "),
        ("python/corral/TimedOut/is a", ["ClusterError"], "corral.TimedOut is no TimeoutError, so"),
        (f"{LOCK}/token", None, "corral.api.dlm.Lock has no token"),
        (f"{LOCK}/token", "(self)", "corral.api.dlm.Lock.token was attribute, and is (self)"),
        ("commands/corral up", None, "there is no command `corral up`"),
        (f"{UP}/--mount", None, "`corral up` has no option --mount"),
        (f"{UP}/--mount", {"accepts": "word"}, "`corral up --mount` needs a value"),
        (f"{UP}/--nodes/accepts", "1, 3", "`corral up --nodes` refuses 32"),
        (f"{UP}/--nodes/default", "2", "`corral up --nodes`: the default was 3, and is 2"),
        (f"{UP}/--name", {"accepts": "word", "required": "True"}, "`corral up` needs --name, which released scripts"),
        (f"{UP}/--name", {"accepts": "word"}, None),
        ("commands/corral gfs fsck/arguments", [], "`corral gfs fsck` takes 0 arguments, not 1"),
        ("mount options/noatime", "refused", "mount options.noatime was 'accepted', and is 'refused'"),
        ("configuration/full.toml/recover_ns", 1, "full.toml is understood otherwise: .recover_ns was 9000000000"),
        ("configuration/full.toml/added", 1, None),
    ],
)
def test_removals_and_changes_are_found_and_additions_pass(path: str, value: Any, sentence: str | None) -> None:
    found = [each for each in compare.surfaces(RELEASED, changed(path, value)) if each]
    assert found == [] if sentence is None else found[0].startswith(sentence), found
