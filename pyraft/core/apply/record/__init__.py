"""What the FSM thread records of its outcomes, and its refusal if the state is wrong."""
