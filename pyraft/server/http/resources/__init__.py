"""The request handlers of resources that have several routes."""
