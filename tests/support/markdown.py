"""A parser for the fenced code blocks of Markdown pages."""

import re
import textwrap
from dataclasses import dataclass

FENCE = re.compile(r"^(?P<indent>[ ]*)(?P<fence>`{3,})[ ]*(?P<language>[\w+-]*)[^`\n]*$")
MARK = re.compile(r"<!--\s*(?P<kind>\w+)\s*:\s*(?P<why>.*?)\s*-->")


@dataclass(frozen=True)
class Block:
    place: str
    """The location of the first line of code, such as ``README.md:12``."""
    language: str
    code: str
    mark: str
    """``fragment``, ``continues`` or empty."""


def blocks_of(text: str, name: str) -> list[Block]:
    """Return the fenced code blocks of a page, in order."""
    found = []
    lines = text.splitlines()
    number = 0
    while number < len(lines):
        opening = FENCE.match(lines[number])
        if opening is None:
            number += 1
            continue
        start = number + 1
        closing = re.compile(rf"^ *`{{{len(opening['fence'])},}} *$")
        end = next((i for i in range(start, len(lines)) if closing.match(lines[i])), None)
        if end is None:
            raise ValueError(f"{name}:{start}: this block is never closed")
        mark = MARK.search(lines[number - 1]) if number else None
        if mark and not mark["why"]:
            raise ValueError(
                f"{name}:{number}: the marker needs a reason, as in <!-- {mark['kind']}: why -->"
            )
        code = textwrap.dedent("\n".join(lines[start:end])) + "\n"
        found.append(
            Block(f"{name}:{start + 1}", opening["language"].lower(), code, mark["kind"] if mark else "")
        )
        number = end + 1
    return found
