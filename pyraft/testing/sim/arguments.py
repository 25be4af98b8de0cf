"""Validation of the arguments that users pass to the simulator. Each function raises ``ConfigError``."""

from math import inf, isnan
from typing import Any

from ...config import Config
from ...errors import ConfigError
from ...fsm import FSM
from ...log import Log, LogType
from .policies import Policy


def check_seconds(name: str, seconds: Any, *, maximum: float = 1e9) -> None:
    if type(seconds) in (float, int) and 0 <= seconds <= maximum:
        return  # Fast path: every time slice of a run calls this function.
    is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if not is_number or isnan(seconds) or not 0 <= seconds <= maximum:
        raise ConfigError(f"{name} must be between 0 and {maximum:g} seconds, got {seconds!r}")


def check_count(name: str, number: Any, example: int) -> None:
    if isinstance(number, bool) or not isinstance(number, int) or number < 1:
        raise ConfigError(f"{name} must be a positive integer such as {example}, got {number!r}")


def check_positive(name: str, number: Any, unit: str) -> None:
    is_number = isinstance(number, int | float) and not isinstance(number, bool)
    if not is_number or not 0 < number < inf:
        raise ConfigError(f"{name} must be a positive number of {unit}, got {number!r}")


def check_probability(name: str, probability: Any) -> None:
    is_number = isinstance(probability, int | float) and not isinstance(probability, bool)
    if not is_number or not 0 <= probability <= 1:
        raise ConfigError(f"{name} must be a probability between 0 and 1, got {probability!r}")


def check_callable(name: str, function: Any, returns: str) -> None:
    if not callable(function):
        raise ConfigError(f"{name} must be a function that returns {returns}, got {function!r}")


def check_command(command: Any) -> None:
    if not isinstance(command, bytes | Log) or (
        isinstance(command, Log) and command.type is not LogType.COMMAND
    ):
        raise ConfigError(f"command must be bytes or a Log of type COMMAND, got {command!r}")


def check_cluster(servers: Any, seed: Any, fsm: Any, config: Any, policy: Any, preempt_lines: Any) -> None:
    if isinstance(servers, bool) or not isinstance(servers, int) or servers < 1:
        raise ConfigError(f"servers must be a positive integer, got {servers!r}")
    if isinstance(seed, bool) or not isinstance(seed, int):
        raise ConfigError(f"seed must be an integer, got {seed!r}")
    if config is not None and not isinstance(config, Config):
        raise ConfigError(f"config must be a pyraft.Config, or None for the defaults, got {config!r}")
    if policy is not None and not isinstance(policy, Policy):
        raise ConfigError(
            f"policy must be an instance of a class in pyraft.testing.sim.policies, got {policy!r}"
        )
    check_probability("preempt_lines", preempt_lines)
    check_fsm_factory(fsm)


def check_fsm_factory(fsm: Any) -> None:
    """Check that ``fsm`` creates a new state machine on every call."""
    if isinstance(fsm, FSM):
        raise ConfigError(f"fsm must be a state machine class or factory function, got the instance {fsm!r}")
    try:
        instances = [fsm(), fsm()]
    except Exception as error:
        raise ConfigError(
            f"fsm must be callable without arguments, but calling {fsm!r} raised {error!r}"
        ) from error
    if not isinstance(instances[0], FSM):
        raise ConfigError(f"fsm must return an instance of pyraft.FSM, but {fsm!r} returned {instances[0]!r}")
    if instances[0] is instances[1]:
        raise ConfigError(
            f"fsm must return a new state machine for each server start, but {fsm!r} returned the same "
            "object twice"
        )
