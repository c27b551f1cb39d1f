"""The earlier versions of the configuration. They travel in the quorum record, so they are bounded and have no
secrets."""

from typing import Final

from corral.config.secrets import masked
from corral.config.tables import Table
from corral.config.tomlwrite import text_of
from corral.config.versions import Revision

REVISIONS_MAX: Final = 32
TEXTS_MAX: Final = 256 << 10  # characters of all texts; `stored.pack` also bounds their compressed size
FIRST: Final = "the file with which the cluster was started"


def revision_of(table: Table, version: int, wall_seconds: int, author: str, summary: str) -> Revision:
    return Revision(version, wall_seconds, author, summary, text_of(masked(table)))


def appended(history: tuple[Revision, ...], revision: Revision) -> tuple[Revision, ...]:
    """Returns the history with a new last entry, and without the oldest entries that exceed a bound."""
    kept = (*history, revision)[-REVISIONS_MAX:]
    while len(kept) > 1 and sum(len(each.text) for each in kept) > TEXTS_MAX:
        kept = kept[1:]
    return kept
