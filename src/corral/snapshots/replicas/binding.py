"""The names on which a mount and the sender of replicas agree. This is pure code.

A *site* is one filesystem in one cluster. A copy of the LUN has another site, because a mount needs a new uuid for it
or belongs to another cluster. The id with which a cluster sends replicas is *bound* to the site that its file names.
"""

from typing import Final
from uuid import UUID

DIRECTORY: Final = ".snapshots"  # The files of the ids lie in this directory at the top of a datastore.
ID_PREFIX: Final = "cluster-"
ID_PATTERN: Final = ID_PREFIX + "?" * 32
ATTRIBUTE: Final = "system.corral_site"  # A mount answers this extended attribute with its site. It is not stored.


def site(filesystem: bytes, cluster: bytes) -> bytes:
    """Returns the content of the file of a bound id, for these two uuids. All sites have the same length."""
    return f"filesystem {UUID(bytes=filesystem)}\ncluster {UUID(bytes=cluster)}\n".encode()
