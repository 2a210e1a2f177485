"""Load a student's ``Server`` subclass from a Python file."""

from __future__ import annotations

import sys
import traceback
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

from tercet.sim.model.lab.server import Server

__all__ = ["BadProgram", "load_server"]


class BadProgram(Exception):
    """The file does not define a usable server. The message gives the reason."""


def load_server(file: Path) -> type[Server]:
    """Execute ``file`` and return the single most-derived ``Server`` subclass that it defines.

    The file's directory is added to ``sys.path``.

    Raises:
        BadProgram: The file defines no server or several, or raises an exception.
        OSError: The file cannot be read.
    """
    source = file.read_bytes()
    spec = spec_from_file_location(file.stem, file)
    if spec is None:
        raise BadProgram("expected a Python file whose name ends in .py")
    module = module_from_spec(spec)
    sys.path.insert(0, str(file.resolve().parent))
    sys.modules[file.stem] = module
    try:
        exec(compile(source, file, "exec"), module.__dict__)
    except (Exception, SystemExit) as error:
        raise BadProgram(f"the file raised an exception on import\n{_format_traceback(error)}") from error
    subclasses = [
        each for each in vars(module).values()
        if isinstance(each, type) and issubclass(each, Server) and each.__module__ == module.__name__
    ]  # fmt: skip
    leaves = [
        each
        for each in dict.fromkeys(subclasses)
        if not any(each in other.__mro__[1:] for other in subclasses)
    ]
    if len(leaves) == 1:
        if leaves[0].__init__ is not Server.__init__:
            raise BadProgram("do not override __init__; use on_start, which is also called after a crash")
        return leaves[0]
    if not leaves:
        raise BadProgram("no Server subclass found; create one with tercet lab new")
    raise BadProgram(f"expected one Server subclass, found {' and '.join(each.__name__ for each in leaves)}")


def _format_traceback(error: BaseException) -> str:
    """Format the traceback, starting at the first frame in the student's file."""
    trace = error.__traceback__
    return "".join(traceback.format_exception(type(error), error, trace and trace.tb_next)).rstrip()
