"""Deterministic simulation: a virtual clock, network and disks, driven by a seed and a fault schedule.

This package runs one simulation or one model check, and checks members from the inside. Workloads, checkers
of client histories, and searches over many simulated runs belong in ``jepsen_like``.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    model  testbed  run  commands
    schedules  simulation
    checkers  host_os  trace_recorder
    faults
    cluster  timeline
    world
    engine  violation  ddmin  output_files  process_pool  progress_bar
"""
