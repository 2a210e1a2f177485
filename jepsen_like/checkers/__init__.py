"""Pure functions from a history to a verdict.

Checkers that look inside a simulated member belong in ``sim.checkers``.
"""
