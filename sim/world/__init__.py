"""Simulated implementations of the ``World`` interfaces: hosts, clocks, network and disks."""
