"""Find the two idioms that members treat differently, depending on their version of Python.

Stored logs and snapshots depend on that behavior, so it cannot be corrected.
"""

import dis
import inspect
from collections.abc import Iterator
from typing import Any

from ...store.domain.fit import Difference, Severity
from ...store.domain.schema import Schema

_COMPREHENSIONS = ("<listcomp>", "<setcomp>", "<dictcomp>")


def python_dependent_idioms(schema: Schema) -> Iterator[Difference]:
    """Yield a warning for each use of these idioms, whichever version of Python runs the check."""
    for name in sorted(kind.__name__ for kind in schema.class_variable_types()):
        yield Difference(
            f"python:{name}",
            f"only a ClassVar annotation names {name}, so members can store that type on Python 3.14 or later but "
            "not on earlier versions, and could diverge. Run the same Python on all members, or "
            f"{schema.types.declaration_advice([name])}",
            Severity.ADVICE,
        )
    for kind, name in schema.types.names.items():
        fields: dict[str, Any] = {}
        for table in (
            "__dataclass_fields__",
            "model_fields",
            "__pydantic_fields__",
            "__private_attributes__",
        ):
            fields |= getattr(kind, table, {})
        for field, declared in fields.items():
            if _is_literal_comprehension(declared.default_factory):
                yield Difference(
                    f"python:{name}.{field}",
                    f"the default factory of {name}.{field} has a comprehension, so it is a constant default on "
                    "Python 3.12 or later but not on 3.11, and members could be reported as diverged. Run the same "
                    "Python on all members, or write the value as a literal",
                    Severity.ADVICE,
                )


def _is_literal_comprehension(factory: object) -> bool:
    """Return whether ``names_nothing`` holds for ``factory`` only where Python inlines comprehensions."""
    if not inspect.isfunction(factory) or factory.__closure__:
        return False
    codes = [factory.__code__]
    for code in codes:
        codes.extend(filter(inspect.iscode, code.co_consts))
    return (
        all(code.co_name in _COMPREHENSIONS for code in codes[1:])
        and not any(code.co_names for code in codes)
        and any(step.opname == "FOR_ITER" for code in codes for step in dis.get_instructions(code))
    )
