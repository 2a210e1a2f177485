"""Feature workloads. Each exercises one feature next to the main workload and checks its own responses."""
