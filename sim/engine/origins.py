"""Determine whose code a frame runs, by the name of its module.

This is the only module that lists packages for that purpose; ``tests/project/test_layout.py`` checks that.
The functions take the ``__name__`` in a frame's globals, which can be missing or any object.
``sim.testbed.own_code`` further divides the code under test into the user's own code and its dependencies.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, TypeVar

__tracebackhide__ = True  # hide these frames in pytest tracebacks

F = TypeVar("F", bound=Callable[..., Any])

# The origins are plain integers, because an enum would be slower.
TESTED: Final = 0  # the code under test, including third-party packages
LIBRARY: Final = 1  # the standard library, Trio, and Tercet outside the simulator
SIMULATOR: Final = 2
HARNESS: Final = 3  # runs the test; what it does must not affect the run

# Each of these prefixes ends with a dot, and covers a module and its submodules.
_TERCET: Final = ("tercet.",)
_SIMULATOR: Final = ("tercet.sim.",)
_TRIO: Final = ("trio.", "outcome.", "sniffio.")
_TRIO_CORE: Final = ("trio._core.",)
#: Python renames the frozen modules when ``importlib`` is imported.
_IMPORT_SYSTEM: Final = (
    "importlib._bootstrap.", "importlib._bootstrap_external.", "_frozen_importlib.",
    "_frozen_importlib_external.", "zipimport.",
)  # fmt: skip
#: pytest's ``pluggy`` is missing on purpose, because programs use it for their own plugins.
_TEST_RUNNER: Final = ("_pytest.", "hypothesis.", "coverage.", "execnet.")

_HARNESS: Final = (
    *_TEST_RUNNER,
    *_IMPORT_SYSTEM,
    *_TRIO_CORE,
    "tercet.sim.applications.commands.seeded_hash.",
)
#: The generated ``__new__`` of a named tuple has a module name of its own, such as "namedtuple_Point".
_LIBRARIES: Final = (*_TERCET, *_TRIO, "namedtuple_")
_SIMULATOR_AND_TRIO: Final = (*_SIMULATOR, *_TRIO)
_INFRASTRUCTURE: Final = (*_SIMULATOR, *_TRIO, *_TEST_RUNNER)
_INTERNAL: Final = (*_TERCET, *_TRIO, "contextlib.")
_CALL_FORWARDERS: Final = (
    "tercet.sim.engine.",
    "tercet.sim.host_os.",
    "tercet.sim.applications.commands.",
    "tercet.sim.applications.memory_map.",
    "tercet.sim.applications.servers.",
    "tercet.sim.applications.sqlite.",
    "tercet.sim.applications.stand_ins.",
    "tercet.sim.testbed.call_log.",
    "outcome.",
)
_REAL_FUNCTION_USERS: Final = (*_SIMULATOR, *_TEST_RUNNER, *_IMPORT_SYSTEM, *_TRIO_CORE, "time_machine.")
_REAL_DISK_USERS: Final = (
    *_TEST_RUNNER,
    "linecache.",
    "tercet.net.common.optional_libraries.",
    "tercet.net.tls.load_pem.",
    "zoneinfo.",  # it caches each zone, so its calls would make the first run differ from later ones
)
_RELAYING: Final = ("tercet.net.connections.pipes.", "tercet.net.client.bridges.asyncio_loop.")
_FILE_STAND_INS: Final = (
    "tercet.sim.host_os.fs.",
    "tercet.sim.host_os.io.descriptors.",
    "tercet.sim.applications.memory_map.",
    "tercet.sim.applications.sqlite.",
)
#: The objects of these packages change in every run, or cache what they have computed.
_SELF_CHANGING: Final = (*_TERCET, *_TEST_RUNNER, "pluggy.", "logging.", "typing.", "pathlib.")

#: The directories into which pip and Debian install packages.
INSTALL_DIRECTORIES: Final = ("site-packages", "dist-packages")
#: The modules that the escape guard lets read real files, because that cannot affect a run.
REAL_FILE_READERS: Final = frozenset({
    "importlib._bootstrap", "importlib._bootstrap_external", "linecache", "zipimport",
    "traceback",  # from Python 3.13, it parses source lines, and a syntax error opens the file "<unknown>"
    "coverage.sysmon",  # from Python 3.14, it reads a source file when it meets the first branch in it
    "tercet.net.common.optional_libraries",  # reads the version of an installed package once
    "tercet.net.tls.load_pem",  # passes a certificate to OpenSSL in a temporary file
})  # fmt: skip
#: Modules that call the code under test on its own behalf: its main function, and its constructors.
ENTRY_POINT_MODULES: Final = (
    "tercet.sim.testbed.host",
    "tercet.sim.applications.programs",
    "tercet.sim.applications.commands.main",
    "tercet.sim.applications.commands.children",
    "tercet.sim.applications.commands.gunicorn_workers",
    "tercet.sim.applications.commands.multiprocess",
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
        elif name.startswith(_SIMULATOR):
            origin = SIMULATOR
        elif is_library(module):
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


def part_of_importlib(function: F) -> F:
    """Make Python treat the frames of a function that runs in the middle of an import like importlib's.

    CPython recognizes those by their file name. It removes them from the traceback of a failed import, on
    which Flask relies, and does not count them for the ``stacklevel`` of a warning.
    """
    function.__code__ = function.__code__.replace(co_filename="<frozen importlib._bootstrap>")
    return function


def is_file_stand_in(module: object) -> bool:
    """Return whether a module has the stand-ins for file or SQLite calls."""
    return f"{module}.".startswith(_FILE_STAND_INS)


def is_standard_library(module: object) -> bool:
    """Return whether a module has the name of one in the standard library."""
    return str(module).partition(".")[0] in sys.stdlib_module_names


def is_tercet(module: object) -> bool:
    """Return whether a module is part of Tercet, including the simulator."""
    return f"{module}.".startswith(_TERCET)


def is_relaying(module: object) -> bool:
    """Return whether a module writes to the links of calls between processes."""
    return f"{module}.".startswith(_RELAYING)


def is_library(module: object) -> bool:
    """Return whether a module belongs to the standard library, Trio or Tercet."""
    return is_standard_library(module) or f"{module}.".startswith(_LIBRARIES)


def is_import_system(module: object) -> bool:
    """Return whether a module is one of those with which Python finds and executes modules."""
    return f"{module}.".startswith(_IMPORT_SYSTEM)


def is_simulator_or_trio(module: object) -> bool:
    """Return whether a module belongs to the simulator or to Trio. Tercet's client and members do not."""
    return f"{module}.".startswith(_SIMULATOR_AND_TRIO)


def is_infrastructure(module: object) -> bool:
    """Return whether a module belongs to the simulator, to Trio or to the test runner."""
    return f"{module}.".startswith(_INFRASTRUCTURE)


def is_internal(module: object) -> bool:
    """Return whether a module belongs to Tercet or Trio, or is ``contextlib``, which runs their blocks."""
    return f"{module}.".startswith(_INTERNAL)


def passes_calls_on(module: object) -> bool:
    """Return whether a module makes system calls only for its caller, as the stand-ins and ``pathlib`` do."""
    return is_standard_library(module) or f"{module}.".startswith(_CALL_FORWARDERS)


def keeps_real_functions(module: object) -> bool:
    """Return whether a module's copies of functions, as from ``from time import sleep``, must stay real."""
    return f"{module}.".startswith(_REAL_FUNCTION_USERS)


def uses_real_disk(module: object) -> bool:
    """Return whether the file calls of a module get the real disk, although it runs on a simulated host."""
    return f"{module}.".startswith(_REAL_DISK_USERS)


def is_installed(file: str) -> bool:
    """Return whether a source file is in one of the ``INSTALL_DIRECTORIES``."""
    return any(directory in file for directory in INSTALL_DIRECTORIES)


def is_user_code(module: object, file: str) -> bool:
    """Return whether the module in ``file`` is code under test that is not in an installed package."""
    return not is_library(module) and not is_installed(file)


def is_test_runner(module: object) -> bool:
    """Return whether a module belongs to pytest, or to another tool that runs the test."""
    return f"{module}.".startswith(_TEST_RUNNER)


def has_self_changing_objects(module: object) -> bool:
    """Return whether instances of a module's classes change although the test records nothing in them."""
    return f"{module}.".startswith(_SELF_CHANGING)
