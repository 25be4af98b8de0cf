"""A cluster still serves every JSON key and metric of the previous release. New ones may be added."""

import json
from pathlib import Path

import pytest

from tests.released.http_keys import collect

RELEASED = json.loads((Path(__file__).parent / "http.json").read_text())


def missing(found):
    return [
        f"{source}: {key}" for source, keys in RELEASED.items() for key in keys if key not in found[source]
    ]


@pytest.mark.slow
def test_every_released_json_key_and_metric_is_still_served(tmp_path):
    assert missing(collect(tmp_path, lambda found: not missing(found))) == []
