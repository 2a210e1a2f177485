"""Checkers that run inside a simulation: safety, durability, liveness, convergence and determinism."""
