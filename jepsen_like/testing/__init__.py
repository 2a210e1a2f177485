"""Simulation testing for users' Trio code: find a failure, shrink it, report it and replay it.

This is the implementation of ``tercet.simulate`` and ``tercet.strategies``. The simulated hosts belong in
``sim.testbed`` and ``sim.host_os``.
"""
