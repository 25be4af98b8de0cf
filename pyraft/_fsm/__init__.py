"""What pyraft itself needs to know about a state machine, beside the interfaces in fsm.py."""
