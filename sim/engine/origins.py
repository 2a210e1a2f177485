"""Tell whose code a frame runs, by the name of its module.

This is the only module that lists packages for that purpose; ``tests/test_layout.py`` checks that. The
functions take the ``__name__`` in a frame's globals, which can be missing or any object.
``sim.testbed.own_code`` further divides the code under test into the user's own code and its dependencies.
"""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any, Final

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "ENTRY_POINT_MODULES", "HARNESS", "LAUNCHER_FUNCTIONS", "LIBRARY", "ORIGINS", "PROGRAM_CALLERS",
    "REAL_FILE_READERS", "SIMULATOR", "TESTED", "TRIO_LOOP_MODULE", "is_file_stand_in", "tested_frame",
]  # fmt: skip

# The *origin* of a module says whose code it is. These are plain integers, because an enum would be slower.
TESTED: Final = 0  # the code under test, including third-party packages
LIBRARY: Final = 1  # the standard library, Trio, and Tercet outside the simulator
SIMULATOR: Final = 2
HARNESS: Final = 3  # runs the test; what it does must not affect the run

# Each of these prefixes ends with a dot, and covers a module and its submodules.
_HARNESS: Final = (
    "trio._core.", "importlib._bootstrap.", "_frozen_importlib.", "_pytest.", "hypothesis.",
    "coverage.", "execnet.", "tercet.sim.host_os.commands.seeded_hash.",
)  # fmt: skip
_LIBRARY_PACKAGES: Final = frozenset({*sys.stdlib_module_names, "tercet", "trio", "outcome", "sniffio"})
_FILE_STAND_INS: Final = (
    "tercet.sim.host_os.fs.",
    "tercet.sim.host_os.databases.",
    "tercet.sim.host_os.io.descriptors.",
)

#: The modules that the escape guard lets read real files, because that cannot affect a run.
REAL_FILE_READERS: Final = frozenset({
    "importlib._bootstrap", "importlib._bootstrap_external", "linecache", "zipimport",
    "traceback",  # from Python 3.13, it parses source lines, and a syntax error opens the file "<unknown>"
    "coverage.sysmon",  # from Python 3.14, it reads a source file when it meets the first branch in it
    "tercet.net.tls.load_pem",  # passes a certificate to OpenSSL in a temporary file
})  # fmt: skip
#: Modules that call the code under test on its own behalf: its main function, and its constructors.
ENTRY_POINT_MODULES: Final = (
    "tercet.sim.testbed.host",
    "tercet.sim.host_os.commands.main",
    "tercet.sim.host_os.commands.children",
    "tercet.sim.host_os.commands.gunicorn_workers",
    "tercet.sim.host_os.commands.multiprocess",
    "tercet.sim.host_os.process.hashes",
)
#: The modules in which the simulator resumes a task, or calls a state machine.
PROGRAM_CALLERS: Final = ("tercet.sim.engine.fast_scheduler", "tercet.sim.world.user_code")
#: The frames from this module outward belong to the simulator and the test runner.
TRIO_LOOP_MODULE: Final = "trio._core._run"
#: The functions that start a Trio task and a thread. The frames from there outward are not the program's.
LAUNCHER_FUNCTIONS: Final = ("unrolled_run", "_bootstrap_inner")


class _Origins(dict[Any, int]):
    """Maps a module's name to ``TESTED``, ``LIBRARY``, ``SIMULATOR`` or ``HARNESS``."""

    def __missing__(self, module: Any) -> int:
        """Classify a module on its first lookup, and cache the result."""
        name = f"{module}."
        if name.startswith(_HARNESS):
            origin = HARNESS
        elif name.startswith("tercet.sim."):
            origin = SIMULATOR
        # The generated ``__new__`` of a named tuple has a module name of its own.
        elif name.partition(".")[0] in _LIBRARY_PACKAGES or name.startswith("namedtuple_"):
            origin = LIBRARY
        else:
            origin = TESTED
        self[module] = origin
        return origin


#: The origin of each module, by its name.
ORIGINS: Final = _Origins()


def tested_frame(frame: FrameType) -> FrameType:
    """Return the innermost frame of the code under test, from ``frame`` outward, or else ``frame``."""
    candidate: FrameType | None = frame
    while candidate is not None:
        if ORIGINS[candidate.f_globals.get("__name__")] == TESTED:
            return candidate
        candidate = candidate.f_back
    return frame


def is_file_stand_in(module: object) -> bool:
    """Return whether a module has the stand-ins for file or SQLite calls."""
    return f"{module}.".startswith(_FILE_STAND_INS)
