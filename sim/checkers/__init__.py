"""Checkers that run inside a simulation: safety, durability, liveness, convergence and determinism.

They look inside members. Checkers of client histories belong in ``jepsen_like.checkers``.

Most checkers are a ``cluster.StepListener``, which is called after each step of a member's Raft core. In all
of them, ``name`` is the member's host. The ``event`` None means that the member has just started.

A checker is *hypothetical* if it tests an event that the run does not have, such as a power cut right now.
"""
