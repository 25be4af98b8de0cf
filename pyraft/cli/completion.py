"""The ``completion`` command, which generates a shell completion script from the argument parser."""

import argparse
from argparse import Namespace

from .exit_codes import SUCCESS
from .output import print_out
lazy from .main import make_parser

_BASH = """\
# eval "$(pyraft completion {shell})"
{start}_pyraft() {{
    local word="${{COMP_WORDS[COMP_CWORD]}}" path="" one
    for one in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
        [[ "$one" == -* ]] && continue
        case "$path $one" in {paths}) path="$path $one" ;; esac
    done
    local words=""
    case "$path" in
{cases}
    esac
    COMPREPLY=($(compgen -W "$words" -- "$word"))
}}
# If no word matches, the shell completes file names itself, with the correct quoting.
complete -o default -F _pyraft pyraft"""


def completion(options: Namespace) -> int:
    words = dict(_completions("", make_parser()))
    cases = "\n".join(f'        "{path}") words="{" ".join(choices)}" ;;' for path, choices in words.items())
    paths = "|".join(f'"{path}"' for path in words if path)
    start = "autoload -U +X bashcompinit && bashcompinit\n" if options.shell == "zsh" else ""
    print_out(_BASH.format(shell=options.shell, start=start, paths=paths, cases=cases))
    return SUCCESS


def _completions(path: str, parser: argparse.ArgumentParser) -> list[tuple[str, list[str]]]:
    """Return each command path with the words that may follow it."""
    words: list[str] = []
    subcommands: list[tuple[str, list[str]]] = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                words.append(name)
                subcommands += _completions(f"{path} {name}", child)
        elif action.help != argparse.SUPPRESS:
            words += [option for option in action.option_strings if option.startswith("--")]
            words += [str(choice) for choice in action.choices or () if not action.option_strings]
    return [(path, words), *subcommands]
