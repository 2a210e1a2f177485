"""Deterministic simulation: a virtual clock, network and disks, driven by a seed and a fault schedule.

This package runs simulations and model checks, checks members from the inside, and implements
``tercet.simulate``. Workloads, checkers of client histories, and campaigns belong in ``jepsen_like``.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    applications
    search
    model  testbed  run
    shrink  simulation  story
    checkers  host_os
    faults
    recording
    cluster  protocols
    world
    engine
    common
"""
