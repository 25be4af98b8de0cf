"""The checks that a request, a log and a data directory belong to this cluster."""
