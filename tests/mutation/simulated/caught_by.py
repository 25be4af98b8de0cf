"""The file that names, for each mutant, the seed or the test that catches it."""

import json
from pathlib import Path

CAUGHT_BY = Path(__file__).with_name("caught_by.json")


def read_checks(path: Path = CAUGHT_BY) -> dict[str, str]:
    """Return the check of each mutant: a seed of its workload, like "short seed 7", or a test's node ID."""
    return json.loads(path.read_text(encoding="utf-8"))


def write_checks(checks: dict[str, str], path: Path = CAUGHT_BY) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_text(json.dumps(checks, indent=2, sort_keys=True) + "\n", encoding="utf-8")
    temporary.replace(path)


def is_seed(check: str) -> bool:
    return check.startswith(("short seed ", "long seed "))
