"""Simulated implementations of the ``World`` interfaces: hosts, clocks, network and disks.

Replacements for the standard library belong in ``host_os``, and fault schedules in ``faults``.

Times are integer nanoseconds of virtual time, unless a name says seconds. A method that the engine calls as
an event takes one argument, often unused, and returns whether it has woken a task (``sim.engine.engine``).
``net.world`` documents the interfaces themselves.
"""
