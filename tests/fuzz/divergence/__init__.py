"""The divergence workload, which gives some servers a wrong state or a harmless release while clients use them."""
