"""Distinguish the user's own code from the libraries that it uses, and find its line behind a call.

A module is the user's own unless it belongs to the standard library, to Tercet, or to an installed package. A
package that was installed from a directory of this machine, as tox and ``pip install .`` do, is the user's.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any, Final
from urllib.parse import unquote

from ..engine.escape_guard import harness
from ..engine.origins import INSTALL_DIRECTORIES, ORIGINS, TESTED, TRIO_LOOP_MODULE
from ..host_os.kernel import Kernel
from ..recording.timeline import SourceLine

#: These run a finalizer or a signal handler. The code that they interrupt has not requested its calls.
_INTERRUPTIONS: Final = (".__del__", "finalize.__call__", "_OwnedCallback.__call__", ".run_signal_handlers")


def is_own(frame: FrameType) -> bool:
    """Return whether a frame runs the user's own code."""
    return is_own_globals(frame.f_globals)


def is_own_globals(names: dict[str, Any]) -> bool:
    """Return whether these are the variables of one of the user's own modules."""
    module = names.get("__name__")
    if module == "__main__":  # of a command, which may run an installed module
        module = getattr(names.get("__spec__"), "name", module)
    return ORIGINS[module] == TESTED and is_own_file(str(module), names.get("__file__"))


def is_own_class(kind: type) -> bool:
    """Return whether the user's own code has defined a class."""
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    # A script that pytest or ``exec`` has run need not be in ``sys.modules``.
    return ORIGINS[kind.__module__] == TESTED and (file is None or is_own_file(kind.__module__, file))


@cache
def is_own_file(module: str, file: str | None) -> bool:
    """Return whether a module of the code under test is the user's, and not an installed package's."""
    if file is None:  # libraries generate code in such namespaces, but users type it into ``__main__``
        return module == "__main__"
    if module == "__main__" and Path(file).parent.name == "bin" and not file.endswith(".py"):
        return False  # an installed console script
    package = module.partition(".")[0]
    # Look on the real disk for a directory that packages are installed into. A module in one is the user's
    # only if it was built from a local project.
    with harness():
        for directory in Path(file).parents:
            child_name = Path(file).relative_to(directory).parts[0]  # such as "shop" or "shop.py"
            is_parent_of_package = child_name.partition(".")[0] == package
            if directory.name in INSTALL_DIRECTORIES or (is_parent_of_package and _has_packages(directory)):
                return package in _installed_from_source(directory)
    return True


@cache
def _has_packages(directory: Path) -> bool:
    """Return whether pip has installed into a directory, as with ``--target``."""
    return any(directory.glob("*.dist-info")) and not (directory / "pyproject.toml").exists()


@cache
def _installed_from_source(directory: Path) -> frozenset[str]:
    """Return the top-level names in ``directory`` that were built from a local project (PEP 610)."""
    names: set[str] = set()
    for origin in directory.glob("*.dist-info/direct_url.json"):
        with suppress(OSError, ValueError, KeyError):
            url = json.loads(origin.read_bytes())["url"]
            # conda's packages name a directory of the machine that built them.
            if url.startswith("file://") and os.path.exists(unquote(url.removeprefix("file://"))):
                files = origin.with_name("RECORD").read_text(encoding="utf-8").splitlines()
                # Each line of RECORD starts with an installed path, such as "shop/app.py" or "shop.py".
                names.update(file.partition("/")[0].partition(".")[0] for file in files)
    return frozenset(names)


def own_frame(frame: FrameType | None) -> FrameType | None:
    """Return the innermost frame of the user's own code from ``frame`` outward, or None."""
    while frame is not None and not is_own(frame):
        # The frames from Trio's run loop outward belong to the simulator and the test runner.
        if frame.f_globals.get("__name__") == TRIO_LOOP_MODULE:
            return None
        if frame.f_code.co_qualname.endswith((*_INTERRUPTIONS, "Handle._run")):  # that runs asyncio's tasks
            return None
        frame = frame.f_back
    return frame


def source_line(frame: FrameType) -> SourceLine:
    """Return the line that a frame is executing."""
    code = frame.f_code
    return SourceLine(code.co_filename, frame.f_lineno or 0, code.co_name)


def responsible_line(kernel: Kernel) -> SourceLine | None:
    """Return the line of the user's own code for which the caller works, or None if there is none.

    That is the innermost such line on the stack, or else the line that has submitted the running job.
    """
    frame = own_frame(sys._getframe(1))
    functions = (caller.f_code.co_qualname for caller, _ in walk_stack(sys._getframe(1)))
    if frame is None and any(name.endswith(_INTERRUPTIONS) for name in functions):
        return None
    # SQLAlchemy makes the calls of a coroutine in a greenlet, which has a stack of its own.
    current_greenlet = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    if frame is None and current_greenlet is not None and asyncio._get_running_loop() is not None:
        frame = own_frame(getattr(current_greenlet().parent, "gr_frame", None))
    if frame is not None:
        return source_line(frame)
    if kernel.running_thread is None:
        return None
    job = kernel.running_thread.job() if asyncio._get_running_loop() is None else asyncio.current_task()
    # ``done`` would take a lock, at which the thread could be preempted.
    return None if getattr(job, "_state", None) == "FINISHED" else getattr(job, "_tercet_line", None)


def note_submitter(kernel: Kernel, job: Any) -> None:
    """Store the responsible line in a new asyncio task, or in the future of a job for a worker thread."""
    if hasattr(job, "get_coro"):
        for frame, _ in walk_stack(sys._getframe(1)):
            if is_own(frame) or frame.f_code.co_qualname in ("wait_for", "gather", "shield"):
                break
            if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
                return  # a package's background task also works for other lines
    job._tercet_line = responsible_line(kernel)
