"""Checkers that run inside a simulation: safety, durability, liveness, convergence and determinism.

They look inside members. Checkers of client histories belong in ``jepsen_like.checkers``.
"""
