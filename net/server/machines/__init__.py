"""Serve user state machines on a member.

These modules need the replica: they route calls to the leader, propose effects and roll out versions.
Declaring and evaluating a state machine belongs in ``statemachine``.
"""
