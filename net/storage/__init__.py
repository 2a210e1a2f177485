"""A member's persistent storage: WAL, backend commits, record chunks, compaction and quota.

The formats belong in ``core``, and system calls in ``real``.
"""
