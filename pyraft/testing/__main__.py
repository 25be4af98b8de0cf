"""Run, replay and shrink deterministic simulations of a Raft cluster.

Exit codes: 0 if all checks passed, 1 if a check failed, 2 if the arguments are invalid, and 130 if a signal
interrupted ``run``. Once stopped, ``run --forever`` exits with 0, or with 1 if a seed failed or the coverage
is incomplete. Coverage is complete when the seeds have together reached every situation that the simulator
tracks, such as a log compaction or a crash between two related disk writes.
"""

import argparse
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from ..errors import ConfigError
from .checkers.coverage import SITUATIONS
from .checkers.state import WINDOWS
from .harness.trace import ReachedStep
from .runner.batch import Plan, ProgressDisplay, SeedBatch, summary, unreached
from .runner.options import ScenarioOptions
from .runner.replay import replay, replay_as_diagram
from .runner.shrink import shrink
from .runner.worker import usable_cpus
from .scenario import Scenario, load_fsm, load_scenario


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: error: {message}\n")


def main(arguments: Sequence[str] | None = None, options: type[ScenarioOptions] = ScenarioOptions) -> int:
    """Run the command-line interface and return the exit code."""
    parser = _Parser(prog=options.program, description=__doc__.split("\n", 1)[0] if __doc__ else "")
    parser.set_defaults(options=options)
    commands = parser.add_subparsers(dest="command", required=True, metavar="run|replay|shrink")
    _add_run(commands)
    _add_replay(commands)
    _add_shrink(commands)
    for command in commands.choices.values():
        options.add_to(command)
    args = parser.parse_args(arguments)
    try:
        return int(args.handler(args))
    except ConfigError as error:
        print(f"{parser.prog} {args.command}: error: {error}", file=sys.stderr)
        return 2


# -- run -----------------------------------------------------------------------------------------


def _add_run(commands: argparse._SubParsersAction[_Parser]) -> None:
    parser = commands.add_parser("run", help="run and check a batch of seeds")
    parser.set_defaults(handler=_run)
    parser.add_argument(
        "--situations",
        action="store_true",
        help="list how often each situation was reached, as --forever does",
    )
    seeds = parser.add_argument_group("seeds and time limits")
    seeds.add_argument(
        "--seeds",
        type=_seed_range,
        default=(0, 100),
        metavar="FIRST:END",
        help="seed range, excluding END (default: 0:100)",
    )
    seeds.add_argument("--forever", action="store_true", help="run seeds upward from FIRST until stopped")
    seeds.add_argument(
        "--jobs", type=_count, default=usable_cpus(), help="number of worker processes (default: one per CPU)"
    )
    seeds.add_argument(
        "--budget", type=_seconds, metavar="SECONDS", help="start no new seed after this many real seconds"
    )
    seeds.add_argument(
        "--at-least", type=_count, default=0, metavar="K", help="ignore --budget until K seeds have started"
    )
    seeds.add_argument(
        "--check-determinism",
        type=_count,
        default=0,
        metavar="N",
        help="run every Nth seed twice and compare the digests",
    )
    seeds.add_argument("--fail-fast", action="store_true", help="start no new seed after a failure")
    seeds.add_argument(
        "--hang-after",
        type=_seconds,
        default=900.0,
        metavar="SECONDS",
        help="fail a seed that runs longer than this (default: 900)",
    )
    files = parser.add_argument_group("files")
    files.add_argument("--keep", type=Path, metavar="DIR", help="write failing scenarios to this directory")
    files.add_argument(
        "--resume",
        type=Path,
        metavar="FILE",
        help="save progress to this file, and resume from it if it exists",
    )


def _run(args: argparse.Namespace) -> int:
    options: ScenarioOptions = args.options.from_args(args)
    load_fsm(options.fsm)
    first, end = args.seeds
    if args.jobs < 1:
        raise ConfigError("--jobs must be at least 1, got 0")
    if end is None and not args.forever:
        raise ConfigError("--seeds must be FIRST:END unless --forever is given")
    plan = Plan(
        first=first,
        end=None if args.forever else end,
        jobs=args.jobs,
        budget=args.budget,
        at_least=args.at_least,
        compare_every=args.check_determinism,
        keep=args.keep,
        resume=args.resume,
        fail_fast=args.fail_fast,
        hang_after=args.hang_after,
    )
    progress = ProgressDisplay(options)
    batch = SeedBatch(plan, options, progress.report, lambda: progress.tick(batch))
    original_handlers: dict[int, Any] = {
        signum: signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM)
    }

    def stop(signum: int, frame: FrameType | None) -> None:
        # Restore the original handler, so that a second signal interrupts immediately.
        signal.signal(signum, original_handlers[signum])
        batch.stop()

    for signum in original_handlers:
        signal.signal(signum, stop)
    try:
        batch.run()
    finally:
        for signum, handler in original_handlers.items():
            signal.signal(signum, handler)
    progress.clear()
    known = known_situations()
    print(summary(batch.totals, known, args.situations or args.forever), flush=True)
    if batch.totals.failures:
        return 1
    if args.forever:
        return 1 if unreached(batch.totals, known) else 0
    return 130 if batch.is_stopped else 0


# -- replay --------------------------------------------------------------------------------------


def _add_replay(commands: argparse._SubParsersAction[_Parser]) -> None:
    parser = commands.add_parser("replay", help="rerun one seed or scenario and print its events")
    parser.set_defaults(handler=_replay)
    _add_scenario_arguments(parser)
    parser.add_argument("--messages", action="store_true", help="also print messages and disk writes")
    parser.add_argument("--until-step", type=_count, metavar="N", help="stop at step N")


def _replay(args: argparse.Namespace) -> int:
    result = replay(_scenario_from_args(args), print, messages=args.messages, until_step=args.until_step)
    return 0 if result.failure is None or isinstance(result.failure, ReachedStep) else 1


# -- shrink --------------------------------------------------------------------------------------


def _add_shrink(commands: argparse._SubParsersAction[_Parser]) -> None:
    parser = commands.add_parser("shrink", help="minimize a failing scenario")
    parser.set_defaults(handler=_shrink)
    _add_scenario_arguments(parser)
    parser.add_argument(
        "--limit",
        type=_seconds,
        default=300.0,
        metavar="SECONDS",
        help="time limit in real seconds (default: 300)",
    )
    parser.add_argument(
        "--out", type=Path, metavar="FILE", help="output file for the scenario (default: seed-N-small.json)"
    )
    parser.add_argument(
        "--rows", type=_count, default=90, help="maximum number of rows in the diagram (default: 90)"
    )


def _shrink(args: argparse.Namespace) -> int:
    scenario = _scenario_from_args(args)
    path: Path = args.out or Path(f"seed-{scenario.seed}-small.json")
    if not path.absolute().parent.is_dir():
        raise ConfigError(f"cannot write {path}: directory {path.absolute().parent} does not exist")
    shrunk = shrink(scenario, seconds=args.limit, emit=lambda line: print(line, flush=True))
    shrunk.scenario.save(path)
    for line in replay_as_diagram(shrunk.scenario, max_rows=args.rows):
        print(line)
    print(f"saved the scenario to {path}. To replay it: {args.options.program} replay {path} --messages")
    return 1


def _add_scenario_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "file", nargs="?", type=Path, help="a scenario file written by `run --keep` or `shrink`"
    )
    parser.add_argument("--seed", type=int, help="the seed to run, instead of a file")


def _scenario_from_args(args: argparse.Namespace) -> Scenario:
    options: ScenarioOptions = args.options.from_args(args)
    if (args.file is None) == (args.seed is None):
        raise ConfigError("specify either --seed or a scenario file, but not both")
    if args.seed is not None:
        scenario = options.scenario(args.seed)
    elif options != args.options():
        raise ConfigError(
            f"a scenario file cannot be combined with scenario options; remove{options.to_args()}"
        )
    else:
        scenario = load_scenario(args.file)
    load_fsm(scenario.fsm)
    return scenario


def known_situations() -> list[str]:
    """Return the situations that a long run is expected to reach."""
    return [*SITUATIONS, *WINDOWS]


def _seed_range(text: str) -> tuple[int, int | None]:
    first, colon, end = text.partition(":")
    try:
        seeds = int(first or "0"), int(end) if end else None if colon else int(first) + 1
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"expected FIRST:END with two integers, got {text!r}") from error
    if seeds[1] is not None and seeds[1] <= seeds[0]:
        raise argparse.ArgumentTypeError(f"FIRST must be less than END, got {text!r}")
    return seeds


def _count(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"expected a non-negative integer, got {text!r}")
    return int(text)


def _seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"expected a number of seconds, got {text!r}") from error
    if not 0 < seconds < float("inf"):
        raise argparse.ArgumentTypeError(f"expected a positive number of seconds, got {text!r}")
    return seconds


def run_program(options: type[ScenarioOptions] = ScenarioOptions) -> NoReturn:
    """Run ``main`` and exit, without a traceback if the reader of the output has gone."""
    try:
        code = main(options=options)
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 1
    sys.exit(code)


if __name__ == "__main__":
    run_program()
