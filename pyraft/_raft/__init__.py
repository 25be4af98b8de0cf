"""The private helpers of the ``Raft`` class."""
