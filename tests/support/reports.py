"""Reads the archive of `corral report`."""

import tarfile


def unpacked(path):
    """The text of each file, by its path below the top directory."""
    with tarfile.open(path) as archive:
        return {each.name.partition("/")[2]: archive.extractfile(each).read().decode() for each in archive}
