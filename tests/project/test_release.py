"""The files that a release changes agree with ``__version__``, and only a release can be published."""

import os
import re
import subprocess
import sys

import pytest

from pyraft import __version__
from tests.support.project import PROJECT
from tools.readme_links import pin_links, repository_url

DATE = r"\d{4}-\d\d-\d\d"
HEADINGS = re.findall(r"^## (.*)", (PROJECT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)


def test_the_changelog_says_unreleased_exactly_for_a_development_version():
    release, is_development, _ = __version__.partition(".dev")

    assert re.fullmatch(
        re.escape(f"[{release}] - ") + ("unreleased" if is_development else DATE), HEADINGS[0]
    )


@pytest.mark.parametrize("heading", HEADINGS[1:])
def test_the_changelog_names_the_commit_of_an_earlier_release(heading):
    """Otherwise the tests in tests/released/ would leave that release out."""
    assert re.fullmatch(rf"\[[\d.]+\] - {DATE} - `[0-9a-f]+`", heading)


def test_the_deployment_examples_name_one_image_without_a_version():
    text = "".join(path.read_text(encoding="utf-8") for path in (PROJECT / "examples/deploy").iterdir())

    assert set(re.findall(r"(?<= )pyraft:\S+", text)) == {"pyraft:local"}


@pytest.mark.parametrize(
    ("version", "tag", "error"),
    [
        ("1.10.0", "v1.10.0", ""),
        ("1.10.0", "v1.10.1", "the tag must be v1.10.0"),
        ("1.10.0", "v1.10.0-dirty", "the tag must be v1.10.0"),
        ("1.10.0.dev0", "v1.10.0", "a release needs the form X.Y.Z"),
        ("1.10.0.dev0", "v1.10.0.dev0", "a release needs the form X.Y.Z"),
    ],
)
def test_a_tag_must_name_the_version_of_a_release(tmp_path, version, tag, error):
    (tmp_path / "pyraft.py").write_text(f"__version__ = {version!r}")

    done = subprocess.run(
        [sys.executable, PROJECT / "tools/check_tag.py", tag],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
    )

    assert done.returncode == (1 if error else 0)
    assert error in done.stderr


def pinned(project, text):
    (project / "docs").symlink_to(PROJECT / "docs")
    (project / "README.md").write_text(text)
    pin_links(project, "URL", "v1")
    return (project / "README.md").read_text()


@pytest.mark.parametrize("form", ["[`a`]({})", '![a\nb]({} "title")', "[a]: {}", '<img src="{}">'])
@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("./docs/index.md#top", "URL/blob/v1/docs/index.md#top"),
        ("docs/", "URL/tree/v1/docs"),
        ("docs/images/dashboard.png", "URL/raw/v1/docs/images/dashboard.png"),
        ("https://example.org/a", "https://example.org/a"),
        ("#top", "#top"),
    ],
)
def test_relative_links_outside_code_point_to_the_tag(tmp_path, form, target, expected):
    text = f"```python\ncalls[0](docs)  # `\n```\n{form}\n`calls[0](docs)`"

    assert pinned(tmp_path, text.format(target)) == text.format(expected)


def test_a_broken_link_stops_the_release(tmp_path):
    with pytest.raises(SystemExit, match="links to missing"):
        pinned(tmp_path, "[a](missing)")


@pytest.mark.parametrize(
    ("workflow", "setting", "expected"),
    [
        ("a/b", "url = https://example.org/c/d", "https://example.org/a/b"),
        ("", "url = https://example.org/c/d.git/", "https://example.org/c/d"),
        ("", "", None),
    ],
)
def test_the_repository_comes_from_the_workflow_or_setup_cfg(
    tmp_path, monkeypatch, workflow, setting, expected
):
    monkeypatch.setenv("GITHUB_SERVER_URL", "https://example.org")
    monkeypatch.setenv("GITHUB_REPOSITORY", workflow)
    (tmp_path / "setup.cfg").write_text(f"[metadata]\n{setting}")

    assert repository_url(tmp_path) == expected
