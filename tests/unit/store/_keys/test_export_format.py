"""The error for an export from Consul or etcd gives a conversion that decodes its base64."""

import json
import re
import shutil
import subprocess

import pytest

from pyraft import ConfigError
from pyraft.store._keys.export_format import parse_line

CONSUL = [{"key": "a", "flags": 0, "value": "/zU="}, {"key": "b/", "flags": 0, "value": ""}]
CONSUL_API = [{"Key": "a", "Flags": 0, "Value": "/zU="}, {"Key": "b/", "Flags": 0, "Value": None}]
KVS = [
    {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "/zU="},
    {"key": "Yi8=", "create_revision": 3, "mod_revision": 3, "version": 1},
    {"key": "Yw==", "create_revision": 4, "mod_revision": 4, "version": 1, "lease": 7},
]
ETCD = {"header": {"revision": 4}, "kvs": KVS, "count": 3}


@pytest.mark.parametrize(
    ("source", "export", "line"),
    [
        ("Consul", CONSUL, CONSUL),
        ("Consul", CONSUL, CONSUL[0]),
        ("Consul", CONSUL_API, CONSUL_API),
        ("etcd", ETCD, ETCD),
        ("etcd", ETCD, KVS[0]),
    ],
)
def test_suggested_conversion_yields_the_original_keys(source, export, line):
    with pytest.raises(ConfigError, match=source) as raised:
        parse_line(json.dumps(line))
    if shutil.which("jq") is None:
        pytest.skip("needs jq")

    (program,) = re.findall(r"`jq -c '(.*)'`", str(raised.value))
    converted = subprocess.check_output(["jq", "-c", program], input=json.dumps(export), text=True)

    rows = map(parse_line, converted.splitlines())
    assert {row.key: row.value for row in rows if not row.is_ephemeral} == {"a": b"\xff5", "b/": b""}
