"""Fail unless a Git tag names the version of the package, and that version is a release.

Run: PYTHONPATH=. python tools/check_tag.py TAG
"""

import re
import sys

from pyraft import __version__

ADVICE = 'Follow "Releasing" in CONTRIBUTING.md'


def main(tag: str) -> None:
    if not re.fullmatch(r"\d+\.\d+\.\d+", __version__):
        sys.exit(f"__version__ is {__version__}, but a release needs the form X.Y.Z. {ADVICE}")
    if tag != f"v{__version__}":
        sys.exit(f"__version__ is {__version__}, so the tag must be v{__version__}, got {tag!r}. {ADVICE}")


if __name__ == "__main__":
    main(sys.argv[1])
