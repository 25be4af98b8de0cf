"""Lets a test deploy an edited class without a class version."""

from pyraft.store.domain.edits import same_effect_entries


def with_same_effect(cls):
    """Give ``cls`` the line that declares each of its edits harmless, whether or not that is true."""
    cls.__same_effect__ = [*same_effect_entries(cls.__pyraft_schema__, False).values()]
    return cls
