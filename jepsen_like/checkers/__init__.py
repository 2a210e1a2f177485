"""Pure functions from a history to a verdict.

Terms:

- A *partition* is the operations on one key. The search models check each partition separately.
- The *core* of an invalid history is the few operations that show the violation.
- A *gap* is a revision of an etcd history that no acknowledged write claims.

Checkers that look inside a simulated member belong in ``sim.checkers``.
"""
