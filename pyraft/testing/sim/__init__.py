"""The simulation engine: a deterministic scheduler, a virtual clock, a network and disks."""
