"""Choose the lines to mutate, and the test files that are likeliest to depend on them."""

import math
import re
import subprocess
from collections import Counter
from pathlib import Path

PINNED = "tests/sim/smoke/test_digests.py"
"""The tests that fail after any change of a simulated run, even a harmless one."""

# These check the source's text, or need another environment.
_UNSUITABLE = (PINNED, "tests/mutation/", "tests/project/", "tests/adapters/", "tests/released/")


def git(*arguments: str) -> list[str]:
    return subprocess.check_output(["git", *arguments], text=True).splitlines()


def changed_lines(file: Path, since: str) -> set[int] | None:
    """Return the lines of ``file`` that differ from the commit ``since``, or None if the file is new."""
    if not git("ls-tree", since, "--", str(file)):
        return None
    diff = "\n".join(git("diff", "--no-ext-diff", "--no-color", "-U0", since, "--", str(file)))
    hunks = re.findall(r"^@@ \S+ \+(\d+)(?:,(\d+))?", diff, re.MULTILINE)
    return {line for start, count in hunks for line in range(int(start), int(start) + int(count or 1))}


def likeliest_files(file: Path, since: str) -> list[str]:
    """Return the test files, beginning with the likeliest to depend on ``file``.

    Most tests reach the code through a cluster and never name it, so a shared vocabulary counts as well.
    """
    paths = (path.as_posix() for path in sorted(Path("tests").rglob("test_*.py")))
    texts = {
        path: Path(path).read_text(encoding="utf-8") for path in paths if not path.startswith(_UNSUITABLE)
    }
    source = file.read_text(encoding="utf-8")
    similarity = _similarities(source, texts)
    changed = {*git("diff", "--name-only", since, "--"), *git("ls-files", "-o", "--exclude-standard")}
    module = file.with_suffix("").as_posix().removesuffix("/__init__")
    mirror = Path("tests/unit", *file.parent.parts[1:])

    def score(path: str) -> float:
        is_named = Path(module).name in Path(path).stem or module.replace("/", ".") in texts[path]
        return similarity[path] + is_named + (path in changed) / 2 + (Path(path).parent == mirror) / 4

    return sorted(texts, key=score, reverse=True)


def _similarities(source: str, texts: dict[str, str]) -> dict[str, float]:
    """Return each text's cosine similarity to ``source`` with tf-idf weights, scaled so the best is 1."""
    counts = {path: _words(text) for path, text in texts.items()}
    files_with = Counter(word for words in counts.values() for word in words)

    def weights(words: Counter[str]) -> dict[str, float]:
        rarity = {word: math.log((len(texts) + 1) / files_with[word]) for word in words if word in files_with}
        return {word: (1 + math.log(words[word])) * rarity[word] for word in rarity}

    wanted, found = weights(_words(source)), {}
    for path, words in counts.items():
        own = weights(words)
        shared = sum(weight * own.get(word, 0) for word, weight in wanted.items())
        found[path] = shared and shared / math.hypot(*own.values())
    best = max(found.values(), default=0) or 1
    return {path: value / best for path, value in found.items()}


def _words(text: str) -> Counter[str]:
    """Count the words of ``text``. A name such as ``must_screen`` counts both as a whole and in its parts."""
    return Counter(re.findall(r"[a-z]{3,}", text := text.lower()) + re.findall(r"\b[a-z]+_\w+", text))
