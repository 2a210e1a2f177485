"""Processes and threads: clocks, signals, locks, finalizers and shutdown."""
