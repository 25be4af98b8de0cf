"""Former location of ``Fault``, kept so that existing imports work."""

from ..cluster import Fault
from ..cluster import check_compatible as check_go_together
from .base import any_server

__all__ = ["Fault", "any_server", "check_go_together"]
