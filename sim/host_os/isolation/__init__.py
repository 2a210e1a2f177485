"""Keep a run and the real host apart: allowed calls, earlier references to real functions, and hangs.

Nothing here simulates a system call. This package decides which real calls are allowed, also from C code. It
redirects the copies of replaced functions in other modules, and wraps ``monkeypatch`` and ``unittest.mock``.

- The *listener* of a seccomp filter is the descriptor on which Linux delivers its calls to the supervisor.
- The *subject* of a call is what it acts on, as text: a path, a network address or a PID.
- The *watchdog* ends a run that hangs.
"""
