"""The operating system of simulated hosts: threads, sockets, files and clocks for unmodified programs.

Only the system calls are simulated. Everything above them is the standard library's own code, including
asyncio's event loop, buffered files, ``pathlib``, ``queue`` and ``concurrent.futures``. ``stand_ins`` has the
table of what is replaced. Tercet's members do not use this package: they reach their host through ``World``.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    patches
    stand_ins
    servers
    commands  trio_api  databases  isolation
    network  process
    fs
    io
    kernel  scheduler_hook
    host_thread
    process_state
    waiting  nodes  ownership  preemption  disk_errors  durations
"""
