"""``pyraft --help`` lists the commands by task."""

import re

import pytest

from pyraft.cli.main import main, make_parser

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("columns", [60, 120])
def test_help_has_each_command_once_in_a_group_and_fits_the_terminal(monkeypatch, capsys, columns):
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("NO_COLOR", "1")
    with pytest.raises(SystemExit):
        main(["--help"])
    text, parser = capsys.readouterr().out, make_parser()

    assert sorted(re.findall(r"(?m)^  (\w+) +\w", text)) == sorted(parser.commands.choices)
    assert re.search(
        r"run servers:\n  dev [^:]*\n  serve +run a server\n  init [^:]*\n  ca [^:]*\n\noperate a cluster:\n",
        text,
    )
    assert text.startswith(parser.format_usage()) and "\n  --version" in text
    assert max(map(len, text.splitlines())) <= columns


@pytest.mark.parametrize("command", ["status", "verify", "migrate", "purge"])
def test_exit_codes_of_a_command_are_only_in_its_own_help(command):
    parser = make_parser()
    assert "exit with" not in " ".join(parser.format_help().split())
    assert "exit with" in " ".join(parser.commands.choices[command].format_help().split())
