"""The pages of the manual, whose examples and tables the tests compare with the product."""

from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
PAGES = sorted(path for path in DOCS.glob("*/*.md") if path.parent.name != "internals")


def page(name: str) -> Path:
    """Returns the page for users that has this file name, in whichever section it is."""
    (found,) = (path for path in PAGES if path.name == name)
    return found
