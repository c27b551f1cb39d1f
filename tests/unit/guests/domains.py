"""The XML of a small guest."""

UUID = "00000000-0000-4000-8000-000000000001"


def xml_with(devices="", os_part="", name="web"):
    head = f"<name>{name}</name><uuid>{UUID}</uuid><memory>1024</memory>"
    return f"<domain>{head}<os>{os_part}</os><devices>{devices}</devices></domain>"
