"""The service workload: real clients use the keys, locks, queues and watches of a simulated cluster."""
