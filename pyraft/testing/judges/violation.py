"""Former location of ``Violation``, kept so that existing imports work."""

from ..sim.violation import Violation

__all__ = ["Violation"]
