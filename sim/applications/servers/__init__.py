"""Real PostgreSQL and Redis servers as simulated hosts, and libpq on the simulated network.

``programs`` knows each kind of server, and ``storage`` its data directory. ``lockstep`` runs a server's
processes one at a time on virtual time, with the help of ``lockstep.c``. ``relay`` connects it to the
simulated network. ``libpq`` serves the clients that are written in C, through ``import_table`` and
``trampolines.c``.
"""
