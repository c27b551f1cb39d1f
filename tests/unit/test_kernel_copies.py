"""Each number and layout that corral has copied from Linux equals that of the kernel's headers (HOST-11).

kernel_copies.txt has the table, and explains its lines.
"""

import ctypes
import functools
import platform
import re
import shutil
import struct
from pathlib import Path
from typing import NamedTuple

import pytest

from corral.fuse import protocol
from tests.support import kernelheaders
from tests.support.kernelheaders import SOURCES, Module, evaluate, fields_of
from tests.support.plants.beside import caught_by

pytestmark = [pytest.mark.slow, pytest.mark.interpreted, pytest.mark.skipif(not shutil.which("cc"), reason="needs cc")]

LIMIT = re.compile(r"\w+_(S|NS|MS|SECONDS|MAX|MIN|TRIES)")
# corral has limits of its own with these names.
AMBIGUOUS = {"NAME_MAX", "PATH_MAX", "SIZE_MAX", "LINK_MAX", "BLOCK_SIZE"}
# A name with such a beginning is a copy, however it ends.
FAMILIES = re.compile(r"_?(TCP|IPV?6?|SO|TIPC|PR|FUSE|IOC|SG|BLK|LOOP|RWF|AT|MS)_")


class Copy(NamedTuple):
    module: str
    ours: str
    theirs: str
    since: tuple[int, ...] = ()


@functools.cache
def table():
    """Returns the copies, and the names that the section of each module mentions."""
    copies, mentioned = [], {}
    for line in re.sub(r"\n +", " ", Path(__file__).with_name("kernel_copies.txt").read_text()).splitlines():
        if section := re.fullmatch(r"\[([\w.]+)]", line):
            names = mentioned[module := section[1]] = set()
        elif listed := re.fullmatch(r"(?:own|inner) ([^:]+).*", line):
            names.update(each.strip('"') for each in listed[1].split())
        elif line and not line.startswith("#"):
            ours, theirs, since = re.fullmatch(r"(.+?) = (.+?)(?: since (\d+\.\d+))?", line).groups("")
            copies.append(Copy(module, ours, theirs, tuple(map(int, re.findall(r"\d+", since)))))
            names.update([ours.strip('"')] if ours.startswith('"') else re.findall(r"\w+", ours))
    return copies, mentioned


@functools.cache
def survey():
    """Returns the modules with their constants, and the names in the headers."""
    known = kernelheaders.names_in_headers() - AMBIGUOUS
    chosen = (
        each for each in kernelheaders.modules() if each.is_raw or each.name in table()[1] or each.may_have(known)
    )
    return {each.name: (each, [*each.constants()]) for each in chosen}, known


def kernel_name(module, name, known):
    names = f"FUSE_{name}" * (module == "fuse.protocol"), name.lstrip("_")
    return next((each for each in names if each in known), "")


def escaped(module, constants, known):
    """Returns all that may be a copy, and is neither compared nor listed."""
    mentioned = table()[1].get(module.name)
    if mentioned is None and not module.is_raw:
        return []
    unknown = [each for each in constants if not kernel_name(module.name, each, known)]
    found = [each for each in unknown if FAMILIES.match(each) or not LIMIT.fullmatch(each)] + [*module.formats()]
    return [each for each in found if each not in (mentioned or ())] + [*module.bare_numbers()]


def described(layout):
    """Returns C expressions for the offset and size of each field of `struct TYPE: FIELDS`, and for the whole size."""
    kind, _, fields = layout.rpartition(": ")
    parts = []
    for name in fields.removesuffix("...").split():
        parts += ("_", "_") if name == "_" else (f"offsetof({kind}, {name})", f"sizeof((({kind} *)0)->{name})")
    return [*parts, "_" if fields.endswith("...") else f"sizeof({kind})"]


def measured(layout):
    """Returns the numbers of a layout of Python in the order of `described`."""
    if isinstance(layout, type):
        fields = [getattr(layout, name) for name, _ in layout._fields_]
        return [*(number for each in fields for number in (each.offset, each.size)), ctypes.sizeof(layout)]
    text = layout.format if isinstance(layout, struct.Struct) else layout
    return [*(number for field in fields_of(text) for number in field), struct.calcsize(text)]


def pairs(copy, modules):
    """Yields our numbers, or their expressions in C, each with the kernel's expression."""
    is_layout = copy.theirs.startswith("struct ")
    theirs = described(copy.theirs) if is_layout else copy.theirs.split(", ")
    if copy.module == "C":
        alternatives = [described(copy.ours) if is_layout else copy.ours.split(", ")]
    else:
        namespace = modules[copy.module][0].namespace() | {"MACHINE": platform.machine()}
        if copy.module == "fuse.protocol":
            namespace["LAYOUTS"] = [each and each[1].__self__ for each in protocol.LAYOUTS]
        value = eval(copy.ours, namespace)
        values = [*value] if isinstance(value, tuple | list) else [value]
        alternatives = [*map(measured, values)] if is_layout else [values]
    for ours in alternatives:
        assert len(ours) == len(theirs), f"HOST-11: {copy} has another number of values"
        yield from (pair for pair in zip(ours, theirs, strict=True) if pair[1] != "_")


def test_each_copy_equals_the_headers(tmp_path):
    (modules, known), (listed, mentioned) = survey(), table()
    version = tuple(evaluate(["LINUX_VERSION_MAJOR", "LINUX_VERSION_PATCHLEVEL"], tmp_path).values())
    copies = [each for each in listed if each.since <= version] + [
        Copy(module, name, theirs)
        for module, (_, constants) in modules.items()
        for name in constants
        if (theirs := kernel_name(module, name, known)) and name not in mentioned.get(module, ())
    ]
    compared = [(copy, *pair) for copy in copies for pair in pairs(copy, modules)]
    expressions = {each for _, *pair in compared for each in pair if isinstance(each, str)}
    values = evaluate(sorted(expressions), tmp_path, f'#include "{SOURCES}/fuse/direct/kernel.h"')
    wrong = [
        f"{copy.module}: {copy.ours} has {values.get(ours, ours)}, but {theirs} is {values[theirs]}"
        for copy, ours, theirs in compared
        if values.get(ours, ours) != values[theirs]
    ]
    assert len(compared) > 1000
    assert not wrong, "\n".join(["HOST-11", *wrong])


def test_the_plugin_of_proxmox_has_the_number_of_its_system_call(tmp_path):
    text = (SOURCES / "deploy/CorralPlugin.pm").read_text()
    assert {*re.findall(r"\b(?:syscall\(|ioctl\(\$\w+, )([^,]+)", text)} == {"$COPY_FILE_RANGE", "$MARK"}
    (number,) = re.findall(rf"\$COPY_FILE_RANGE = .*\b{platform.machine()} => (\d+)", text)
    assert [int(number)] == [*evaluate(["SYS_copy_file_range"], tmp_path).values()]


def test_no_copy_is_missing_in_the_table():
    (modules, known), (copies, mentioned) = survey(), table()
    missing = [f"{name}: {each}" for name, found in modules.items() for each in escaped(*found, known)]
    layouts = " ".join(each.ours for each in copies)
    bodies = (f"LAYOUTS[{protocol.OPCODE_NAMES[at]}]" for at, each in enumerate(protocol.LAYOUTS) if each and each[0])
    missing += [f"fuse.protocol: {each}" for each in bodies if each not in layouts]
    text = "".join(path.read_text() for path in SOURCES.rglob("*.[ch]"))
    names = re.findall(r"^(?:#define|struct(?= \w+ {)) (\w+)", text, re.MULTILINE)
    names += re.findall(r"[{,]\s*([A-Z]\w+)", " ".join(re.findall(r"^enum[^(;]*{[^}]*}", text, re.MULTILINE)))
    missing += [f"C: {each}" for each in names if each not in mentioned["C"] and not LIMIT.fullmatch(each)]
    assert not missing, "\n".join(["HOST-11: give each of these a line in tests/unit/kernel_copies.txt", *missing])
    assert mentioned.keys() - modules.keys() == {"C"}


def test_each_way_to_add_a_copy_is_noticed(monkeypatch):
    text = """
import ctypes, struct
PR_SET_NAME, _NEW_FLAG, TCP_NEW_MAX, WAIT_S = 15, 1 << 4, 50, 3
_LAYOUT = struct.Struct("=QI")
class Header(ctypes.Structure): _fields_ = ()
def call(libc): libc.prctl(57, struct.pack("iq", 1, 2))
"""
    exec(text, namespace := {})
    monkeypatch.setattr(Module, "namespace", lambda _: namespace)
    found = escaped(module := Module("new", text), [*module.constants()], {"PR_SET_NAME"})
    assert found == ["_NEW_FLAG", "TCP_NEW_MAX", "_LAYOUT", "Header", "iq", "libc.prctl(57, struct.pack('iq', 1, 2))"]


@caught_by("HOST-11", test_each_copy_equals_the_headers)
def test_plant_a_flag_has_the_bit_of_its_neighbour(patch):
    patch.setattr(protocol, "INIT_EXT", protocol.INIT_EXT >> 1)


@caught_by("HOST-11", test_each_copy_equals_the_headers)
def test_plant_two_fields_of_a_layout_have_changed_places(patch):
    patch.setattr("corral.fuse.replies._LK_OUT", struct.Struct("=QIIQ"))
