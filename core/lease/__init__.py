"""Leases. Their existence and attached keys are replicated; only the leader decides when they expire.

The leader's timers belong in ``net.background.lease_expiry``.
"""
