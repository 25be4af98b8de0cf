"""The exception raised when a simulation violates an invariant."""


class Violation(AssertionError):
    """An invariant was violated.

    Args:
        invariant: The ID of the invariant.
        what: A description of the violation.

    Attributes:
        invariant: The ID of the violated invariant, such as ``"I5"``.
    """

    def __init__(self, invariant: str, what: str) -> None:
        super().__init__(f"{invariant}: {what}")
        self.invariant = invariant
