"""The disk images of a filesystem, as `corral datastore list` and the dashboard show them."""

import msgspec


class Image(msgspec.Struct, frozen=True):
    """`size` is what the guest sees, and `allocated` counts the blocks that are shared with clones too. `path` is empty
    for a caller who may not see it."""

    path: str
    size: int
    allocated: int


class Inventory(msgspec.Struct, frozen=True):
    """The images of a filesystem, as they were `age_ns` ago. `provisioned` is the sum of their sizes. `shared` is the
    space that their clones save, or None if it is not known. `is_whole` is False if a part was not searched."""

    images: int
    provisioned: int
    shared: int | None
    largest: list[Image]
    is_whole: bool
    age_ns: int = 0
