"""Client commands read their TLS options from the environment."""

import pytest

from pyraft.cli import main
from pyraft.cli.main import make_parser
from tests.support.ports import free_ports


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("get colour", ("CA", "CERTIFICATE", "KEY")),
        ("queue size jobs --ca mine", ("mine", "CERTIFICATE", "KEY")),
        ("members --ca mine lead n1", ("mine", "CERTIFICATE", "KEY")),
        ("serve data --id n1", (None, None, None)),
    ],
)
def test_variables_are_the_defaults_of_client_commands(monkeypatch, command, expected):
    for name in ("CA", "CERTIFICATE", "KEY"):
        monkeypatch.setenv(f"PYRAFT_{name}", name)

    options = make_parser().parse_args(command.split())

    assert (options.ca, options.certificate, options.private_key) == expected


def test_empty_variable_does_not_disable_tls(monkeypatch, capsys):
    monkeypatch.setenv("PYRAFT_CA", "")

    with pytest.raises(SystemExit, match="2"):
        make_parser().parse_args(["status"])

    assert "$PYRAFT_CA" in capsys.readouterr().err


@pytest.mark.parametrize("variable", ["PYRAFT_CA", "PYRAFT_KEY"])
def test_error_names_the_variable(tmp_path, monkeypatch, capsys, variable):
    monkeypatch.setenv(variable, str(tmp_path / "missing"))

    assert main(["status", "--timeout", "0.1", "--servers", f"127.0.0.1:{free_ports(1)[0]}"]) == 2
    assert variable in capsys.readouterr().err
