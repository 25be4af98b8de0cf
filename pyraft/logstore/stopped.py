"""Former location of ``StoppedStore``, kept so that existing imports work."""

from .offline import StoppedStore

__all__ = ["StoppedStore"]
