"""Every name in the previous release's reference still exists, unless the changelog says that it was removed."""

from pathlib import Path
from pkgutil import resolve_name

from tests.support.project import PROJECT


def exists(name):
    try:
        resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


def test_every_documented_name_exists_or_is_in_the_changelog():
    names = Path(__file__).with_name("names.txt").read_text(encoding="utf-8").split()
    changelog = (PROJECT / "CHANGELOG.md").read_text(encoding="utf-8")
    newest = changelog.split("\n## ")[1]
    removed = newest.partition("### Removed")[2].partition("\n#")[0]

    assert len(names) > 500
    assert [name for name in names if not exists(name) and f"{name.partition(':')[2]}`" not in removed] == []
