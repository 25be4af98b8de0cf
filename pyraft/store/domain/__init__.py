"""What ``Replicated`` needs for domain models: typed values, exceptions, a command context and class versions."""
