"""Descriptors of any kind: their common calls, pipes, polling and buffering.

This package replaces calls such as ``os.read``, ``os.dup`` and ``os.pipe``, the functions of ``select``, and
the default selector. The buffered classes of ``io`` get subclasses that take a simulated lock.
"""
