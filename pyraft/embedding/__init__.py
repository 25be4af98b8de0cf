"""The implementation of ``pyraft.embed``: one member per machine, shared by all worker processes.

docs/design/embedding.md explains how the callers, the supervisor and the member work together.
"""
