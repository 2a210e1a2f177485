"""Serve user state machines on a member."""
