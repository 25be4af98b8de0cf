"""A cluster still serves every JSON key and metric of each release. New ones may be added."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.released.http_keys import collect
from tests.support.releases import releases_since

RELEASES = [
    json.loads((Path(__file__).parent / f"http-{commit}.json").read_text())
    for commit in releases_since("3a9a34c")
]


def missing(found):
    return [
        f"{source}: {key}"
        for release in RELEASES
        for source, keys in release.items()
        for key in keys
        if key not in found[source]
    ]


@pytest.mark.slow
def test_every_released_json_key_and_metric_is_still_served(tmp_path):
    assert missing(collect(tmp_path, lambda found: not missing(found))) == []
