"""The discrete-event engine: virtual time, seeded task scheduling and the escape guard.

The engine knows nothing of hosts, networks or Raft; those belong in ``world``.
"""
