"""The admission of ``@command`` calls by the code that the members run."""
