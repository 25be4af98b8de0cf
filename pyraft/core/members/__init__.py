"""Replacing the voters, leader priority, and what each member's code supports."""
