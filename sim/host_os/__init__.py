"""The operating system of simulated hosts: threads, sockets, files and clocks for unmodified programs.

There is no kernel boundary: a run replaces Python functions, classes and variables in the test's own process,
and restores them afterwards. ``stand_ins`` has the table, and ``patches`` installs it. A run replaces:

- the system calls in ``os``, ``time``, ``socket``, ``select``, ``fcntl``, ``signal`` and ``io``;
- the parts of ``threading``, ``ssl`` and Trio that reach the system from C;
- parts of the interpreter: the methods of locks, finalizers, hashes by address, and the loading of modules;
- single functions of ``asyncio``, ``logging``, ``random``, ``platform`` and others, so that runs repeat;
- parts of psutil, ``monkeypatch`` and ``unittest.mock``;
- whatever ``sim.applications`` adds, such as child processes, ``mmap`` and ``sqlite3``.

The code above those runs unchanged, including asyncio's event loop, ``pathlib`` and ``queue``. Each
subpackage lists its own share. Other calls that would reach the real system raise ``Escape``. Tercet's
members do not use this package: they reach their host through ``World``.

Terms:

- A *stand-in* is the replacement for a function or class of the standard library during a run.
- The *turn* is the right to run. Only one thread has it at a time: the Trio thread or a simulated thread.
- A *preemption* is a fault that delays one thread, so that other threads run first. A *site* is a line at
  which that can happen, with what happens there, such as the call of a lock.
- The *origin* of a module is whose code it is: that under test, a library's, the simulator's or the test
  runner's. It decides where a thread can be preempted.
- A program, which starts from a function or a command line, is a first process and its descendants.
- The *original* is the real function or class that a stand-in replaces.
- A *real* file is one of the machine on which the test runs. A real node shows such a file.
- A change is *durable* once it would survive a power cut.
- A *description* is an open file, pipe or socket: what a descriptor and its duplicates refer to, as in POSIX.
- To *hurry* a preempted thread is to end its wait early, such as to make it release a lock.
- The *barrier* is a seccomp filter, which keeps a thread from changing the real system and cannot be removed.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    patches
    stand_ins
    trio_api  isolation
    network  process
    fs
    io
    kernel  scheduler_hook
    host_thread
    process_state
    waiting  nodes  ownership  preemption  disk_errors  durations
"""
