"""Commands, real servers, SQLite, memory maps and forked runs, for applications that need them.

This package is frozen: it gets fixes, but no features. Nothing imports it. ``sim/README.md`` lists the four
modules that ``sim.common.extensions`` loads, with their interfaces.
"""
