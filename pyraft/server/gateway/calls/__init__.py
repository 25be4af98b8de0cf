"""The admission of ``@command`` calls and sessions by the code that the members run."""
