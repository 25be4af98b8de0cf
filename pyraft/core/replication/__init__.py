"""The leader's per-peer threads: log replication, heartbeats and snapshot transfer."""
