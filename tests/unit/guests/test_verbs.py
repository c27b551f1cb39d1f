"""A released service understands the requests that it gets, and this service each one of a released command."""

from typing import get_args

import msgspec
import pytest

from corral.guests.pure import verbs
from corral.guests.pure.records import MoveOrder, Schedule
from corral.snapshots import Replica

# A released command sends all fields with each verb, and a released service fills in these defaults.
OF_0_3 = {"name": "", "xml": "", "priority": 0, "node": 0, "force": False}
OF_0_4 = (
    OF_0_3 | {"snapshot": "", "new": ""} | dict.fromkeys(("apart", "hosts", "keep", "schedule", "order", "replica"))
)
ORDER = {"to": "new", "source": "old", "bandwidth": 9}
REQUESTS = {
    "find": (verbs.Find("g"), {}),
    "check": (verbs.Check("g", "<domain/>"), {"xml": "<domain/>"}),
    "protect": (verbs.Protect("g", 7, xml="<domain/>"), {"priority": 7, "xml": "<domain/>"}),
    "unprotect": (verbs.Unprotect("g"), {}),
    "start": (verbs.Start("g", force=True), {"force": True}),
    "stop": (verbs.Stop("g", force=True), {"force": True}),
    "migrate": (verbs.Migrate("g", 2), {"node": 2}),
    "drain": (verbs.Drain(), {"name": ""}),
    "snapshot": (verbs.Snapshot("g"), {}),
    "merge": (verbs.Merge("g"), {}),
    "stay": (verbs.Stay("g"), {}),
    "rules": (verbs.Rules("g", 7, "pair", (1, 2)), {"priority": 7, "apart": "pair", "hosts": [1, 2]}),
    "take": (verbs.Take("g", "s", {"last": 3}), {"snapshot": "s", "keep": {"last": 3}}),
    "restore": (verbs.Restore("g", "s"), {"snapshot": "s"}),
    "copy": (verbs.Copy("g", "s", "h"), {"snapshot": "s", "new": "h"}),
    "schedule": (
        verbs.Schedule("g", Schedule(60, {"last": 3}), force=True),
        {"schedule": {"every": 60, "keep": {"last": 3}, "send": [], "bandwidth": 0}, "force": True},
    ),
    "sent": (
        verbs.Sent("g", replica=Replica("b", 4)),
        {"replica": {"target": "b", "time": 4, "error": "", "every": 0, "read_at": 0, "doubt": "unknown"}},
    ),
    "move": (verbs.Move("g", MoveOrder(**ORDER)), {"order": ORDER}),
    "abort": (verbs.Abort("g"), {}),
    "vacate": (verbs.Vacate(order=MoveOrder(**ORDER)), {"name": "", "order": ORDER}),
}


@pytest.mark.parametrize("verb", REQUESTS)
def test_a_request_has_its_released_json(verb):
    request, fields = REQUESTS[verb]
    released = {"verb": verb, "name": "g"} | fields
    assert OF_0_4 | msgspec.json.decode(msgspec.json.encode(request)) == OF_0_4 | released
    for defaults in (OF_0_3, OF_0_4):
        assert msgspec.json.decode(msgspec.json.encode(defaults | released), type=verbs.AnyRequest) == request


def test_each_released_verb_has_an_example():
    # Only a service with RESTORE_PLANS gets the first five. A released one refuses the last.
    new = {verbs.Preview, verbs.Offer, verbs.Forfeit, verbs.Rollback, verbs.Identify, verbs.Abandon}
    assert {type(request) for request, _ in REQUESTS.values()} == {*get_args(verbs.AnyRequest)} - new


def test_a_reply_has_its_released_json():
    released = b'{"lines":["a"],"error":"b","xml":"c","is_active":true,"version":4,"progress":"d"}'
    added = b',"warnings":[],"plan":null,"adoption":null,"knows_autostart":false,"is_busy":false}'
    assert msgspec.json.encode(msgspec.json.decode(released, type=verbs.Reply)) == released[:-1] + added
