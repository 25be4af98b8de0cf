"""The configuration of simulated clusters, and shortcuts for driving them."""

from __future__ import annotations

from pyraft import Config

QUICK = Config(heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)
