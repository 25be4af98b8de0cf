"""A smoke test of the benchmarks for typed commands and values. It asserts nothing about speed."""

from benchmarks import domain_types, typed_commands


def test_a_tiny_run_prints_every_figure(capsys):
    typed_commands.main(3)
    domain_types.main(3)

    lines = capsys.readouterr().out.splitlines()
    assert [line.rpartition(" µs per ")[2] for line in lines] == ["command"] * 3 + ["order"] * 4
