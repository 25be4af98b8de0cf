"""Make the links in README.md absolute for PyPI, which shows that file without the rest of the repository."""

import os
import posixpath
import re
import sys
from configparser import ConfigParser
from pathlib import Path

# Code is matched too, so that an expression such as handlers[name](request) is not taken for a link.
CODE_OR_LINK = re.compile(
    r"(?P<ticks>`+)(?s:.*?)(?P=ticks)"
    r"""|(?P<start>\]\(|^\[[^\]\n^]+\]: +|\b(?:src|href)=")(?P<target>[^\s)"]+)""",
    re.MULTILINE,
)
IMAGES = (".gif", ".jpeg", ".jpg", ".png", ".svg", ".webp")


def repository_url(project: Path) -> str | None:
    """Return the repository in which the workflow runs, or else the ``url`` in setup.cfg, or None."""
    if name := os.environ.get("GITHUB_REPOSITORY"):
        return f"{os.environ.get('GITHUB_SERVER_URL', 'https://github.com')}/{name}"
    settings = ConfigParser(interpolation=None)
    settings.read(project / "setup.cfg", encoding="utf-8")
    return settings["metadata"].get("url", "").rstrip("/").removesuffix(".git") or None


def pin_links(project: Path, repository: str, tag: str) -> None:
    """Rewrite the project's README.md to link to the files of ``tag``. Exit if a target is missing."""

    def pin(match: re.Match[str]) -> str:
        target = match["target"]
        if not target or re.match(r"[a-z]+:|//|#", target):
            return match[0]
        name, separator, anchor = target.partition("#")
        name = posixpath.normpath(name.lstrip("/"))
        if not (project / name).exists():
            sys.exit(f"README.md links to {target}, which is not in the sdist. Correct it or MANIFEST.in")
        view = "tree" if (project / name).is_dir() else "raw" if name.endswith(IMAGES) else "blob"
        return f"{match['start']}{repository}/{view}/{tag}/{name}{separator}{anchor}"

    readme = project / "README.md"
    readme.write_text(CODE_OR_LINK.sub(pin, readme.read_text(encoding="utf-8")), encoding="utf-8")
