"""Values come back as they went in, and earlier versions read them as before (REPLICA-6)."""

import enum
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from http import HTTPStatus
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo, available_timezones

import msgspec
import pytest

import corral
from corral.recipes import blocking, values
from corral.recipes.values import Packed, packed, unpacked
from tests.support.plants.beside import caught_by

PLAIN = [None, True, -(1 << 63), (1 << 64) - 1, -0.0, float("nan"), "ä", b"\0", [[], {}], {1: {b"k": None}}]
KNOWN = [  # Earlier versions have accepted these, and returned other types.
    (1, [2, ()]),
    {(1, 2): {3}, None: frozenset({"a"})},
    bytearray(b"ab"),
    datetime(2024, 2, 29, 1, 2, 3, 4, tzinfo=UTC),
    datetime(1, 1, 2, tzinfo=timezone(timedelta(hours=-3, minutes=-30), "NST")),
    datetime.combine(date.max, time.max),
    date(2024, 2, 29),
    time(1, 2, 3, 4, UTC, fold=1),
    timedelta(days=-1, microseconds=1),
    Decimal("1.10"),
    Decimal("-Infinity"),
    UUID(int=7),
    OrderedDict(b=1, a=2),
    Counter("abb"),
    defaultdict(list, a=[1]),
]
OTHERS = [
    *(1 << 64, -(10**4000), 1.5j, Fraction(1, 3), range(1, 9, 2), timedelta.max, deque([1, (2,)], 5)),
    *(Path("/srv/\udcff"), PurePosixPath("a"), PureWindowsPath("C:/a"), {frozenset({1}): Path()}),
    *(ip_address("::1"), ip_address("10.0.0.1"), ip_network("10.0.0.0/8"), ip_interface("fe80::1/64")),
]


@dataclass
class Point:
    x: int


def test_values_come_back_with_their_types() -> None:
    zones = map(ZoneInfo, available_timezones() & {"Europe/Oslo"})
    for value in (*PLAIN, *KNOWN, *OTHERS, *(datetime(2024, 10, 27, 2, 30, tzinfo=zone, fold=1) for zone in zones)):
        assert repr(unpacked(*packed([value], "value"))) == repr([value]), "REPLICA-6"
    assert unpacked(*packed(1 << 20000, "value")) == 1 << 20000


@caught_by("REPLICA-6", test_values_come_back_with_their_types)
def test_plant_every_value_counts_as_plain(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(values, "_exact", values._plain)
    patch.setattr(values, "_built", lambda item: item)


def test_earlier_versions_get_the_bytes_that_they_made_themselves() -> None:
    assert [packed(value, "value") for value in PLAIN] == [Packed(msgspec.msgpack.encode(value)) for value in PLAIN]
    assert [packed(value, "value").plain for value in KNOWN] == list(map(msgspec.msgpack.encode, KNOWN))


def test_the_classes_of_a_program_are_converted_as_earlier_versions_did() -> None:
    given = [{"a": Point(1)}, enum.Enum("Colour", "RED").RED, HTTPStatus.OK, Packed(b""), defaultdict(lambda: 1, a=2)]
    assert [unpacked(*packed(value, "job")) for value in given] == [{"a": {"x": 1}}, 1, 200, [b"", b""], {"a": 2}]


def test_other_values_are_refused_with_their_type() -> None:
    loop: list[Any] = []
    loop.append(loop)
    cases = [
        ({"a": object()}, "object"),
        (len, "builtin_function"),
        ("\ud800", "surrogates"),
        (loop, "contains itself"),
    ]
    for value, cause in cases:
        with pytest.raises(TypeError, match=f"job cannot be stored: .*{cause}"):
            packed(value, "job")


def test_a_kind_of_a_later_version_gives_the_plain_form() -> None:
    assert unpacked(values.encode("plain"), values.encode([len(values.KINDS), 1])) == "plain"


def test_replace_compares_types_but_not_the_order_of_a_set() -> None:
    with corral.sync.local() as cluster, blocking.SharedDict.open(cluster, "d") as shared:
        assert list({0, 8}) != list({8, 0})
        shared.set("k", {0, 8})
        assert [shared.replace("k", old, (1,)) for old in ([0, 8], (0, 8), {8, 0})] == [False, False, True]
        assert (shared.get("k"), shared.replace("k", (1,), [1]), shared.read("k")) == ((1,), True, [1])
