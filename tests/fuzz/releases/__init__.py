"""The releases workload, which deploys new code of an application while clients use it."""
