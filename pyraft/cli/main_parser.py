"""The top-level parser, whose help lists the commands by task."""

from argparse import ArgumentParser, HelpFormatter
from typing import Any

_GROUPS = {
    "run servers": "dev serve init ca",
    "operate a cluster": "status members verify migrate backup restore",
    "use keys, locks and queues": "get put delete add list watch export import lock locks queue",
    "inspect or repair a stopped server": "check log accept rewind recover",
    "set up the shell": "completion",
}


class Parser(ArgumentParser):
    def _get_validation_formatter(self) -> HelpFormatter:
        # Without a width, argparse imports shutil and its compression libraries only to validate the arguments.
        return HelpFormatter(self.prog, width=80)


class MainParser(Parser):
    """A parser that records the summary of each command, because argparse cannot group commands."""

    def __init__(self, description: str, epilog: str, version: str) -> None:
        super().__init__("pyraft", description=description, epilog=epilog)
        self.add_argument("--version", action="version", version=version)
        self.commands = self.add_subparsers(
            prog=self.prog, required=True, metavar="COMMAND", parser_class=Parser
        )
        self._summaries: dict[str, str] = {}

    def add_parser(self, name: str, *, help: str, **options: Any) -> ArgumentParser:
        """Add a command. The list of commands shows its ``help`` up to the first semicolon."""
        self._summaries[name] = help.partition(";")[0]
        return self.commands.add_parser(name, help=help, **options)

    def format_help(self, formatter: HelpFormatter | None = None) -> str:
        usage = "%(prog)s [-h] [--version] COMMAND ..."
        shown = ArgumentParser(self.prog, usage, self.description, self.epilog)
        shown.add_argument("--version", action="version")
        for title, names in _GROUPS.items():
            group = shown.add_argument_group(title)
            for name in names.split():
                group.add_argument(name, help=self._summaries[name])
        return shown.format_help(formatter)
