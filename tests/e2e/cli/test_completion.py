"""Tests for ``pyraft completion`` in a real, interactive bash."""

import os
import shutil

import pytest

from pyraft.cli.main import main
from tests.support.clusters import eventually
from tests.support.terminals import in_terminal


@pytest.mark.skipif(shutil.which("bash") is None, reason="bash is not installed")
@pytest.mark.parametrize(
    ("name", "typed"),
    [("last night (2).backup", "las\t"), ("x;y & $HOME *.backup", "x\t"), ("old backups/one", "old\t\t")],
)
def test_completed_file_name_reaches_the_command_as_one_word(tmp_path, capsys, name, typed):
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).touch()
    assert main(["completion", "bash"]) == 0
    setup = 'cd; unset HISTFILE; pyraft() { printf "%s\\n" "$@" > partial; mv partial words; }'
    (tmp_path / "rc").write_text(f"{capsys.readouterr().out}\n{setup}\n")
    environment = {"PATH": os.environ["PATH"], "TERM": "dumb", "HOME": str(tmp_path)}
    with in_terminal([shutil.which("bash"), "--rcfile", str(tmp_path / "rc"), "-i"], environment) as (
        _,
        terminal,
    ):
        os.write(terminal, f"pyraft resto\t{typed}\n".encode())
        eventually((tmp_path / "words").exists, "the command runs")
    assert (tmp_path / "words").read_text().splitlines() == ["restore", name]
