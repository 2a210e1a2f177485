"""Simulated implementations of the ``World`` interfaces: hosts, clocks, network and disks.

Replacements for the standard library belong in ``host_os``, and fault schedules in ``faults``.
"""
