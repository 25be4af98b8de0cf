"""The mark of a model whose generated IDs come from the cluster."""


class StoredFields(set[str]):
    """The ``model_fields_set`` of a model from the cluster, whose generated fields identify a stored record.

    An application's pickles name this class, so it must stay importable from this module.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return repr({*self})
