"""Every name in the previous release's reference still exists, unless the changelog says that it was removed."""

import re
from pkgutil import resolve_name

from tests.support.project import PROJECT
from tests.support.releases import PREVIOUS, code_of


def exists(name):
    try:
        resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def test_every_documented_name_exists_or_is_in_the_changelog():
    pages = (code_of(PREVIOUS, "docs/reference/api") / "docs/reference/api").glob("pyraft*.md")
    names = [
        f"{page.stem}:{name}"
        for page in pages
        for name in re.findall(r"^#{2,} `([\w.]+)`$", page.read_text(encoding="utf-8"), re.MULTILINE)
    ]
    changelog = (PROJECT / "CHANGELOG.md").read_text(encoding="utf-8")
    removed = changelog.partition("### Removed")[2].partition("\n#")[0]

    assert len(names) > 500
    assert [name for name in names if not exists(name) and f"{name.partition(':')[2]}`" not in removed] == []
