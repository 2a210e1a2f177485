"""Processes and threads: clocks, signals, locks, finalizers and shutdown.

This package replaces clocks, entropy, process IDs, signals, ``os.wait*``, ``atexit``, and the start and join
of threads. Threads are real, but only one runs at a time. It also changes the interpreter: the methods of the
built-in lock types, when finalizers run, and the hashes of objects that Python would hash by address.
"""
