"""Mark a pydantic model that was decoded from the cluster, so that ``call_once`` treats its IDs as the caller's."""


class StoredFields(set[str]):
    """The ``model_fields_set`` of a model from the cluster, whose generated fields identify a stored record.

    An application's pickles name this class, so it must stay importable from this module.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return repr({*self})
