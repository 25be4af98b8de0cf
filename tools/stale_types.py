"""Find attribute reads in mypyc's output that rely on a stale type narrowing.

After ``if self.stream is not None:``, mypy assumes the narrowed type until the end of the block, even if a
call or another thread changes the attribute. Interpreted code is unaffected. Compiled code checks the
narrowed type on every read and raises TypeError, even in ``if self.stream is None``. Reading the attribute
into a local variable once is safe.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

_FUNCTION = re.compile(r"def ([^(]+)\(")
_DECLARED = re.compile(r"(?!if )([\w, ]+) :: (.+)")
_READ = re.compile(r"(\w+) = (?:borrow )?(\w+)\.(\w+)")
_CAST = re.compile(r"\w+ = (?:borrow )?(?:cast|unbox)\(.+, (\w+)\)")
_NOT_A_CHECK = re.compile(r"(?:inc_ref|dec_ref|xdec_ref|keep_alive) |if is_error\(\w+\) goto")
_DEAD_BRANCH = "if 0 goto"


def stale_types(operations: Iterable[str], frozen: set[str]) -> Iterator[str]:
    """Yield a message for each attribute that is read and then cast without a check in between.

    Args:
        operations: The lines of mypyc's ops.txt.
        frozen: The names of classes whose attributes never change.
    """
    function, types, read, is_dead = "", dict[str, str](), dict[str, str](), False
    for line in map(str.strip, operations):
        if found := _FUNCTION.match(line):
            function, types, read = found[1], {}, {}
        elif found := _DECLARED.fullmatch(line):
            types.update((name.strip(), found[2].rpartition(".")[2]) for name in found[1].split(","))
        elif found := _READ.fullmatch(line):
            if types.get(found[2]) not in frozen:
                read[found[1]] = f"{found[2]}.{found[3]}"
        elif (found := _CAST.fullmatch(line)) and found[1] in read:
            if not is_dead:
                yield (
                    f"{function} reads {read[found[1]]} with a narrowed type that may be stale: assign "
                    "it to a local variable first"
                )
        elif line.startswith(_DEAD_BRANCH):
            is_dead = True
            continue
        elif not _NOT_A_CHECK.match(line) and not line.endswith(":"):
            for name in re.findall(r"\w+", line):
                read.pop(name, None)
        if not line.endswith(":"):
            is_dead = False


def frozen_classes(sources: Iterable[Path]) -> set[str]:
    """Return the names of the frozen dataclasses in ``sources``."""
    return {
        node.name
        for source in sources
        for node in ast.walk(ast.parse(source.read_text(encoding="utf-8")))
        if isinstance(node, ast.ClassDef)
        and any("frozen=True" in ast.unparse(decorator) for decorator in node.decorator_list)
    }
