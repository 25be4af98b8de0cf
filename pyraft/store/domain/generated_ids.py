"""A mark for the pydantic models that were decoded from the cluster, which ``Client.call_once`` needs.

When ``call_once`` compares a retry with the first attempt, it ignores a field such as
``id: UUID = Field(default_factory=uuid4)``, because each attempt generates a new value. In a model that the cluster has
returned, that value identifies stored data and must be compared. ``values.py`` therefore marks such a model.
"""


class StoredFields(set[str]):
    """The ``model_fields_set`` of a model from the cluster. It behaves like a plain set, and its class is the mark.

    An application's pickles name this class, so it must stay importable from this module.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return repr({*self})
