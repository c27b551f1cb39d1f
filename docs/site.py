"""Selects the pages of the site, as a hook of mkdocs.

Pages have the same paths as in the repository, so their links work in both. A source file that a page links to becomes
a page too. The reference lists the public names of corral, with their docstrings. messages.py adds the tables of
messages to the pages of the formats.
"""

import re
from importlib import import_module
from pathlib import Path
from typing import Any

from messages import with_tables  # mkdocs puts the folder of a hook on the path
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parents[1]
PAGES = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "bench/README.md", "bench/costs.md", "tests/README.md")
REFERENCE = ("corral", "corral.recipes", "corral.sync")
# Objects that methods of a cluster return, with the members that are for applications.
OBJECTS = {
    "corral.client.groups.group.Group": "me, members, quorate, send, post, leave",
    "corral.client.events.Channel": "publish, clear, subscribe",
}
SOURCE = re.compile(r"(\]\((?!\w+:)[^)#\s]+\.(?:py|c|h|txt|toml|json))(?=[)#])")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    theme = [file for file in files if file.src_dir != config.docs_dir]
    own = [file.src_uri for file in files if file not in theme]
    documents = [f"docs/{name}" for name in own if not name.endswith((".py", ".pyc"))]
    chosen = [File(name, str(ROOT), config.site_dir, config.use_directory_urls) for name in (*PAGES, *documents)]
    sources = {source for file in chosen if file.src_uri.endswith(".md") for source in linked(ROOT / file.src_uri)}
    pages = {f"{source.relative_to(ROOT)}.md": listing(source) for source in sources}
    pages |= {f"reference/{module}.md": reference(module) for module in REFERENCE}
    made = [File.generated(config, name, content=text) for name, text in sorted(pages.items())]
    return Files([*theme, *chosen, *made])


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Adds the tables of messages. Links to a source file lead to its page."""
    return SOURCE.sub(r"\1.md", with_tables(markdown))


def linked(page: Path) -> set[Path]:
    """The source files to which a page links."""
    return {(page.parent / link[2:]).resolve() for link in SOURCE.findall(page.read_text())}


def listing(source: Path) -> str:
    language = {".py": "python", ".txt": "text"}.get(source.suffix, source.suffix[1:])
    title = source.relative_to(ROOT)
    metadata = "---\nhide: [toc]\nsearch: {exclude: true}\n---\n"
    return f"{metadata}# {title}\n\n~~~~~ {language}\n{source.read_text()}\n~~~~~\n"


def reference(module: str) -> str:
    names = sorted(import_module(module).__all__, key=str.lower)
    modules = {name for name in names if f"{module}.{name}" in REFERENCE}
    entries = [f"::: {module}.{name}" for name in names if name not in modules]
    if module == "corral":
        entries += [f"::: {name}\n    options:\n      members: [{members}]" for name, members in OBJECTS.items()]
    return f"# {module}\n\n" + "\n\n".join(entries) + "\n"
