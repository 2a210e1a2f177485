"""Leases. Their existence and attached keys are replicated; only the leader decides when they expire."""
