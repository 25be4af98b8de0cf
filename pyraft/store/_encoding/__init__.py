"""The encodings and limits that all ready-made state machines share."""
