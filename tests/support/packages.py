"""Makes classes of a test visible as the providers of an installed package."""

from pathlib import Path

import pytest

from corral.config.providers import Kind


def install(monkeypatch: pytest.MonkeyPatch, directory: Path, kind: Kind, **providers: type | str) -> None:
    """A provider is a class at the top of its module, or the text of an entry point."""
    places = {
        name: each if isinstance(each, str) else f"{each.__module__}:{each.__qualname__}"
        for name, each in providers.items()
    }
    metadata = directory / f"{kind.group.replace('.', '_')}-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {kind.group}\nVersion: 1\n")
    lines = [f"[{kind.group}]", *(f"{name} = {place}" for name, place in places.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines) + "\n")
    monkeypatch.syspath_prepend(directory)
