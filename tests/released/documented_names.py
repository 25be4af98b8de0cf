"""Record the names in a release's reference: ``python documented_names.py CHECKOUT > names.txt``."""

import re
import sys
from pathlib import Path

if __name__ == "__main__":
    for page in sorted(Path(sys.argv[1], "docs/reference/api").glob("pyraft*.md")):
        for name in re.findall(r"^#{2,} `([\w.]+)`$", page.read_text(encoding="utf-8"), re.MULTILINE):
            print(f"{page.stem}:{name}")
