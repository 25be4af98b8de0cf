"""The FSM thread, which applies committed entries and restores snapshots."""
