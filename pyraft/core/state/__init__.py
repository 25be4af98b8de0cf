"""State that the threads of one server share. Each piece has a single writer."""
