"""A module that explains the failure of its own import, as NumPy does if its compiled part is missing."""

try:
    import compiled_part_that_is_not_installed  # noqa: F401
except ImportError as error:
    raise ImportError("the compiled part is missing; install the package again") from error
