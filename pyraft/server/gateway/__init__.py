"""The gateway, which lets any member accept a request by forwarding it to the leader."""
