"""Find the iterators outside the state from which commands take values, such as IDs.

Such an iterator starts over in each process, so after a restart a new order would get the ID of an earlier one.
An example is ``Order(id=next(IDS))`` with a global ``IDS``. A server searches the source at its start, and refuses such
a class. A *record* is a dataclass or model, and ``Writes`` lists what some methods change, advance and construct.
"""

from inspect import getattr_static, isfunction

from ..._util.introspection import is_library
from .schema import Schema
from .values import is_record_type
from .writes import Writes, advances_iterator, is_iterator, members_of

_CONSTRUCTORS = ("__init__", "__post_init__", "model_post_init")


def outside_counters(schema: Schema) -> dict[str, str]:
    """Describe, by name, the iterators in a module, a record's class or a field's factory that commands advance."""
    # A caller may build a record with a counter of its own, so search a constructor only if a command calls it.
    methods = schema.named_by_commands - {*_CONSTRUCTORS}
    pending = [schema.writes] + [
        Writes(kind, sorted(methods.intersection(dict(members_of(kind)))))
        for kind in filter(is_record_type, schema.types.names)
    ]
    found: set[str] = set()
    searched: set[tuple[type, frozenset[str]]] = set()  # Each class, with the fields that the call gives.
    while pending:
        found |= (writes := pending.pop()).advanced
        if writes is not schema.writes:  # The caller checks the state machine's own attributes.
            for owner, name in writes.modified:
                if is_iterator(getattr_static(owner or writes.cls, name, None)):
                    found.add(f"{(owner or writes.cls).__name__}.{name}")
        for kind, given in writes.constructed - searched:
            searched.add((kind, given))
            pending.append(constructor := Writes(kind, _CONSTRUCTORS))
            for field, factory in _default_factories(kind).items():
                if field not in given:
                    if advances_iterator(factory):
                        found.add(f"{kind.__name__}.{field}")
                    elif isfunction(factory) and not is_library(str(factory.__module__)):
                        constructor.call_function(factory, [], {})
    return dict.fromkeys(found, "is an iterator outside the state, which would start over")


def _default_factories(kind: type) -> dict[str, object]:
    fields = getattr_static(kind, "__dataclass_fields__", None) or getattr_static(
        kind, "__pydantic_fields__", {}
    )
    return {name: field.default_factory for name, field in fields.items()}
