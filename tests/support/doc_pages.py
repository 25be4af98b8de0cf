"""The hand-written documentation pages, and the programs in them."""

from pathlib import Path

from tests.support.markdown import Block, blocks_of
from tests.support.project import PROJECT

REQUIRED = ["README.md", "ARCHITECTURE.md"]


def pages() -> list[Path]:
    examples = "examples/workers/README.md", "examples/protobuf_locks/README.md"
    named = [PROJECT / name for name in (*REQUIRED, "CONTRIBUTING.md", *examples)]
    found = [path for path in [*named, *sorted((PROJECT / "docs").rglob("*.md"))] if path.is_file()]
    # The code blocks of generated pages are signatures, not programs.
    return [path for path in found if "<!-- Generated from" not in path.read_text(encoding="utf-8")]


def programs(blocks: list[Block]) -> list[tuple[Block, str]]:
    """Return the programs formed by the Python blocks, each paired with its last block.

    A block marked ``continues`` is appended to the preceding program.
    """
    found: list[tuple[Block, str]] = []
    for block in blocks:
        if block.language != "python" or block.mark == "fragment":
            continue
        before = found.pop()[1] + "\n" if block.mark == "continues" else ""
        found.append((block, before + block.code))
    return found


BLOCKS = [
    block
    for page in pages()
    for block in blocks_of(page.read_text(encoding="utf-8"), page.relative_to(PROJECT).as_posix())
]
PROGRAMS = [
    pair
    for page in pages()
    for pair in programs(blocks_of(page.read_text(encoding="utf-8"), page.relative_to(PROJECT).as_posix()))
]
FRAGMENTS = [block for block in BLOCKS if block.language == "python" and block.mark == "fragment"]
