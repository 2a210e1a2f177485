"""Coordination recipes on keys and leases: locks, elections, barriers, queues and a service registry."""
