"""``SimulatedWorld``: one run of a user's test, with its hosts, programs, faults and timeline.

The programs are unmodified commands and functions that use threads, asyncio or Trio. A world installs
``sim.host_os`` for them. This package itself only wraps the methods of Tercet's client, to report its calls.
The search for a failing run belongs in ``sim.search``, which prepares each world through ``WorldControl``.
"""
