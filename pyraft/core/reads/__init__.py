"""Linearizable reads: the read thread, the leader's rounds, direct rounds and leases."""
