"""Feature workloads for user state machines."""
