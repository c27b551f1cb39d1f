"""Rules that no linter checks: documents that name what exists, numbered invariants, files of one idea, no
leftovers."""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "src").rglob("*.py"))
TESTS = sorted(path for path in (ROOT / "tests").rglob("*") if path.suffix in (".py", ".txt"))
PAGES = sorted((*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), ROOT / "tests/README.md"))

INVARIANT = re.compile(r"\b(?:CMAN|RECOVERY|COMM|GROUP|GUEST|EVENT|FENCE|DLM|GFS|DISK|HOST|FUSE|WORLD|SIM)-[1-9]\d*\b")
LINK = re.compile(r"\]\(([^)#\s]+)(?:#[^)]*)?\)")
NAMED_FILE = re.compile(r"`((?:[\w.-]+/)+[\w.-]+\.(?:py|md|txt|toml))`")

LINES_MAX = 800
FUNCTION_LINES_MAX = 70
FILES_MAX = 32
LEFTOVERS = (
    (re.compile(r"\b(?:TODO|FIXME|XXX|HACK)\b"), "a leftover marker"),
    (re.compile(r"\bissue[ #]+\d", re.IGNORECASE), "the number of a ticket"),
    (re.compile(r"(?<![\w./])/(?:root|work|Users|home/\w+)/\w"), "a path of somebody's machine"),
)


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


# --- invariants ------------------------------------------------------------------------------------------------------


@cache
def cited() -> dict[str, str]:
    """Every invariant that code or tests name, with one file that does."""
    found: dict[str, str] = {}
    for path in (*SOURCES, *TESTS):
        for number in INVARIANT.findall(path.read_text()):
            found.setdefault(number, name(path))
    return found


@cache
def documented() -> list[str]:
    page = (ROOT / "docs/internals/invariants.md").read_text()
    return re.findall(rf"^\| ({INVARIANT.pattern}) \|", page, flags=re.M)


def test_every_invariant_cited_is_documented() -> None:
    missing = {number: where for number, where in cited().items() if number not in documented()}
    assert not missing, f"docs/internals/invariants.md lacks {missing}"


def test_every_invariant_documented_is_cited_and_once() -> None:
    numbers = documented()
    assert len(numbers) == len(set(numbers))
    unused = set(numbers) - set(cited())
    assert not unused, f"nothing in src or tests cites {sorted(unused)}"


def test_invariants_are_asserted_where_documented() -> None:
    rows = re.findall(
        rf"^\| ({INVARIANT.pattern}) \|[^|]*\|([^|]*)\|",
        (ROOT / "docs/internals/invariants.md").read_text(),
        flags=re.M,
    )
    for number, where in rows:
        if not where.strip().startswith("-"):
            for path in re.findall(r"`([^`]+)`", where):
                text = (ROOT / "src" / "corral" / path).read_text()
                assert f'"{number}"' in text or f'"{number}:' in text, f"{path} does not assert {number}"


# --- documents -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_links_and_files_named_in_a_page_exist(page: Path) -> None:
    text = page.read_text()
    links = [target for target in LINK.findall(text) if "://" not in target and not target.startswith("mailto:")]
    broken = [target for target in links if not (page.parent / target).exists()]
    bases = (ROOT, ROOT / "src" / "corral")
    named = [path for path in NAMED_FILE.findall(text) if path.split("/")[0] in TOP]
    broken += [path for path in named if not any((base / path).exists() for base in bases)]
    assert not broken, f"{name(page)} names what is not there: {broken}"


TOP = {"src", "tests", "docs", "bench"} | {path.name for path in (ROOT / "src" / "corral").iterdir() if path.is_dir()}


def test_documents_that_the_code_names_exist() -> None:
    named = {(name(path), page) for path in SOURCES for page in re.findall(r"docs/[\w/-]+\.md", path.read_text())}
    assert len(named) > 20
    missing = sorted((path, page) for path, page in named if not (ROOT / page).exists())
    assert not missing, f"named, but not there: {missing}"


# --- language --------------------------------------------------------------------------------------------------------

# Habits that make a reader parse a sentence twice, and their rate per 1,000 words in trio, h11 and httpcore at most.
HABITS = {
    "nobody, somebody, whoever: name the node, process or caller": (
        re.compile(r"\b(?:(?:no|some|any|every)body|whoever)\b", re.IGNORECASE),
        0.1,
    ),
    "a clause that begins with who or what: begin with the noun": (
        re.compile(r"(?:^|[.:;!?] )(?:who|what|whose|whom)\b(?![^.:;?]*\?)", re.IGNORECASE),
        0.2,
    ),
    "tell, say, hear: nodes and processes send, report, receive, notify": (
        re.compile(r"\b(?:tell|say|hear)(?:s|ing)?\b|\b(?:told|said|heard)\b", re.IGNORECASE),
        0.8,
    ),
}

# The module `tokenize` would need several seconds to find the comments of all files.
STRINGS = (rf"{quote}(?:[^\\'\"]++|\\.|['\"])*?{quote}" for quote in ('"' * 3, "'" * 3, '"', "'"))
STRING_OR_COMMENT = re.compile("|".join((*STRINGS, r"#[^\n]*")), re.DOTALL)

PLAIN = [
    *(name(path) for path in sorted((ROOT / "src/corral").iterdir()) if path.suffix == ".py" or any(path.glob("*.py"))),
    *(name(path.parent) for path in sorted((ROOT / "tests/unit").glob("*/__init__.py"))),
    *(f"tests/{folder}" for folder in ("conformance", "fuzz", "integration", "linear", "oracle", "scenario", "sim")),
    *("tests/simulator", "tests/support", "tests/README.md", "README.md", "docs"),
]


@cache
def statements(path: Path) -> list[ast.AST]:
    """Returns the docstrings, the imports and the heads of the functions of a module. Whole trees would need too much
    memory, and a walk through their expressions too much time."""
    found, waiting = [], [ast.parse(path.read_text())]
    while waiting:
        node = waiting.pop()
        for field in ("body", "orelse", "finalbody", "handlers", "cases"):
            waiting += vars(node).pop(field, ())
        match node:
            case (
                ast.Expr(ast.Constant(str()))
                | ast.Import()
                | ast.ImportFrom()
                | ast.FunctionDef()
                | ast.AsyncFunctionDef()
            ):
                found.append(node)
    return found


def prose(path: Path) -> Iterator[str]:
    """The docstrings and comments of a module; the paragraphs of a page."""
    text = path.read_text()
    if path.suffix == ".md":
        yield from re.sub(r"```.*?```", "", text, flags=re.DOTALL).split("\n\n")
        return
    for node in statements(path):
        if isinstance(node, ast.Expr):
            yield node.value.value
    block: list[str] = []
    end = 0
    for match in STRING_OR_COMMENT.finditer(text):
        if match[0].startswith("#"):
            if block and text.count("\n", end, match.start()) > 1:
                yield " ".join(block)
                block = []
            block.append(match[0].lstrip("# "))
            end = match.end()
    yield " ".join(block)


@pytest.mark.parametrize("place", PLAIN)
def test_the_prose_is_plain_english(place: str) -> None:
    root = ROOT / place
    files = [root] if root.is_file() else sorted([*root.rglob("*.py"), *root.rglob("*.md")])
    pieces = [(path, " ".join(piece.split())) for path in files for piece in prose(path)]
    words = sum(len(piece.split()) for _, piece in pieces)
    for habit, (pattern, limit) in HABITS.items():
        found = [
            f"{name(path)}: ... {piece[max(0, match.start() - 40) : match.end() + 40]} ..."
            for path, piece in pieces
            for match in pattern.finditer(piece)
        ]
        assert len(found) <= round(limit * words / 1000), f"{habit}\n" + "\n".join(found)


# --- files -----------------------------------------------------------------------------------------------------------


def test_a_source_file_is_one_idea() -> None:
    for path in SOURCES:
        lines = len(path.read_text().splitlines())
        assert lines <= LINES_MAX, f"{name(path)} has {lines} lines, more than {LINES_MAX}: split it"


def functions_in(paths: list[Path]) -> Iterator[tuple[Path, ast.FunctionDef]]:
    for path in (path for path in paths if path.suffix == ".py"):
        nodes = statements(path)
        yield from ((path, node) for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))


def test_a_function_fits_a_screen() -> None:
    long = [
        f"{name(path)}: {f.name}" for path, f in functions_in(SOURCES) if f.end_lineno - f.lineno > FUNCTION_LINES_MAX
    ]
    assert not long, f"these have more than {FUNCTION_LINES_MAX} lines: split them"


def test_a_folder_is_taken_in_at_a_glance() -> None:
    files = Counter(name(path.parent) for path in (*SOURCES, *TESTS, *PAGES) if path.name != "__init__.py")
    assert not [folder for folder, count in files.items() if count > FILES_MAX], (
        "divide these folders by their subjects"
    )


def test_the_test_of_a_planted_bug_has_plant_in_its_name() -> None:
    """Otherwise the bug would read as a promise."""
    tests = [f for _, f in functions_in(TESTS) if f.name.startswith("test_") and "plant" not in f.name]
    assert not [f.name for f in tests if any(ast.unparse(each).startswith("caught_by") for each in f.decorator_list)]


def imported(path: Path) -> Iterator[list[str]]:
    """The parts of each full name that a module imports."""
    package = list(path.relative_to(ROOT).parts[:-1])
    for node in statements(path):
        if isinstance(node, ast.Import):
            yield from (alias.name.split(".") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package[: len(package) + 1 - node.level] if node.level else []
            module = node.module.split(".") if node.module else []
            yield from ([*above, *module, alias.name] for alias in node.names)


def test_tests_import_their_own_directory_or_support_and_no_test_file() -> None:
    wrong = [
        f"{name(path)} imports {'.'.join(parts)}"
        for path in TESTS
        if path.suffix == ".py"
        for parts in imported(path)
        if any(part.startswith("test_") for part in parts)
        or (parts[0] == "tests" and parts[1:2] not in (["support"], ["simulator"], [path.relative_to(ROOT).parts[1]]))
    ]
    assert not wrong, "move what is shared to tests/support (see tests/README.md):\n" + "\n".join(wrong)


def test_no_leftovers() -> None:
    mine = Path(__file__)
    found = [
        f"{name(path)}:{len(text[: match.end()].splitlines())}: {what}"
        for path in (*SOURCES, *TESTS, *PAGES, *(ROOT / "bench").rglob("*.py"))
        if path != mine and (text := path.read_text())
        for pattern, what in LEFTOVERS
        for match in pattern.finditer(text)
    ]
    assert not found, "\n".join(found)


def test_no_truth_value_is_a_factor_in_guests_and_snapshots() -> None:
    factor = re.compile(
        r" \* (?:(?:bool|any|isinstance)\(|\(not |[\w.]*\b_?(?:is|has)_|\([^()]* (?:[=!]=|[<>]|in|is) )"
    )
    paths = (path for path in SOURCES if name(path).startswith(("src/corral/guests/", "src/corral/snapshots/")))
    assert not [name(path) for path in paths if factor.search(path.read_text())], "write `x if condition else y`"
