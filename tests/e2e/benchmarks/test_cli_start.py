"""A smoke test of the benchmark for the start of commands. It asserts nothing about speed."""

import pytest

from benchmarks import cli_start
from tests.support.ports import free_ports


@pytest.mark.nightly
def test_a_tiny_run_prints_every_command(tmp_path, capsys):
    cli_start.run(tmp_path, f"127.0.0.1:{free_ports(1)[0]}", [], rounds=1)

    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["put", "get", "status"]
