"""The XML of a small guest, and the header of its image."""

import os
import struct

UUID = "00000000-0000-4000-8000-000000000001"


def xml_with(devices="", os_part="", name="web"):
    head = f"<name>{name}</name><uuid>{UUID}</uuid><memory>1024</memory>"
    return f"<domain>{head}<os>{os_part}</os><devices>{devices}</devices></domain>"


def qcow2(path, backing=""):
    """The header declares its backing file as qcow2."""
    name = os.fsencode(backing)
    start = struct.pack(">4sIQI", b"QFI\xfb", 3, 128 if name else 0, len(name))
    path.write_bytes(struct.pack(">100sIII16s", start, 104, 0xE2792ACA, 5, b"qcow2") + name)
    return path
