"""Starting simulated servers, generating client load, and recording traces."""
