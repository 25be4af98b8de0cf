"""Former location of the helpers behind ``Raft.open``, kept so that existing imports work."""

from ._open import ServerComponents as Parts
from ._open import open_components as open_parts

__all__ = ["Parts", "open_parts"]
