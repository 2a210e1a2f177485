"""Commands: simulated processes that have their own modules, arguments, environment and standard streams.

No real process starts. While a command runs, its own ``sys.modules``, environment and streams are swapped in.
This package replaces parts of the import system, the calls with which ``subprocess`` and ``os`` start a
program, and parts of a command's copies of ``multiprocessing`` and gunicorn. ``fork`` is refused.

A module is *private* if each command imports its own copy, and so is an object whose code is in such a
module. It is *shared* if all processes use the test's copy, as for most of the standard library.
"""
