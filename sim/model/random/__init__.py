"""Randomized discrete-event simulation of the pure Raft core."""
