"""Background tasks: lease and key expiry, version monitors, auto compaction and corruption checks.

These tasks act on timers, and change replicated state only by proposing entries. Request handlers belong in
``server``.
"""
