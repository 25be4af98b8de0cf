"""The leases workload: workers renew ``Leases`` while the cluster suffers the faults of the core workload."""
