"""Loading the application's factories, for ``embed`` and for the commands that open custom stores."""

import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from operator import attrgetter
from typing import Any

from ...errors import ConfigError, NotAppliedError, ReadTimeoutError, StorageError, TransportError


def import_factory(argument: str, name: str) -> Any:
    """Import ``name``, which is MODULE:FACTORY, or raise a ConfigError that mentions ``argument``."""
    module, _, attribute = name.partition(":")
    with loading(argument, name):
        return attrgetter(attribute)(import_module(module))


def create_part(
    argument: str, name: str, factory: Callable[[str], Any], location: str, opened: ExitStack
) -> Any:
    """Return the store or transport that ``factory`` creates at ``location``. It is closed with ``opened``."""
    hint = f". The factory was called with the str {location!r}"
    with loading(argument, name, StorageError, TransportError, hint=hint):
        part = factory(location)
    if part is None:  # The server would silently use its default.
        raise ConfigError(f"{argument}={name!r} returned None: return what it creates")
    if hasattr(part, "close"):
        opened.callback(part.close)
    return part


@contextmanager
def loading(argument: str, name: str, *unchanged: type[Exception], hint: str = "") -> Iterator[None]:
    """Report an error in the application's code as a ConfigError, unless its class is one of ``unchanged``."""
    try:
        yield
    except unchanged:
        raise
    except (Exception, SystemExit) as error:
        if isinstance(error, NotAppliedError | ReadTimeoutError):
            hint = (
                ". The module uses the client when it is imported; move the state machine to its own module"
            )
        raise ConfigError(
            f"cannot load {argument}={name!r}: {type(error).__name__}: {error}{_place(error)}{hint}"
        ) from error


def _place(error: BaseException) -> str:
    """Return the line at which a module's import or a factory failed, or "" if none of their code ran."""
    frames = [
        (frame.f_code, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if (frame.f_globals.get("__package__") or "").partition(".")[0] not in ("pyraft", "importlib")
    ]
    if not frames:
        return ""
    imports = [(code, line) for code, line in frames if code.co_name == "<module>"]
    code, line = imports[-1] if imports else frames[0]
    return f" ({code.co_filename}, line {line})"
