"""Finds the server in somebody's file."""

from __future__ import annotations

import sys
import traceback
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

from tercet.sim.model.lab.server import Server

__all__ = ["BadProgram", "load_server"]


class BadProgram(Exception):
    """A file has no server that could be tried; the text says why."""


def load_server(file: Path) -> type[Server]:
    """Run ``file`` and return the one subclass of ``Server`` that it makes and does not build upon.

    Its folder is searched for what it imports.

    Raises:
        BadProgram: there is none, there are several, or the program fails.
        OSError: the file cannot be read.
    """
    source = file.read_bytes()
    spec = spec_from_file_location(file.stem, file)
    if spec is None:
        raise BadProgram("a Python program is wanted, whose name ends in .py")
    module = module_from_spec(spec)
    sys.path.insert(0, str(file.resolve().parent))
    sys.modules[file.stem] = module
    try:
        exec(compile(source, file, "exec"), module.__dict__)
    except (Exception, SystemExit) as error:
        raise BadProgram(f"the program fails before it begins\n{_lines(error)}") from error
    made = [
        each for each in vars(module).values()
        if isinstance(each, type) and issubclass(each, Server) and each.__module__ == module.__name__
    ]  # fmt: skip
    last = [each for each in dict.fromkeys(made) if not any(each in other.__mro__[1:] for other in made)]
    if len(last) == 1:
        if last[0].__init__ is not Server.__init__:
            raise BadProgram("what its __init__ does belongs into on_start: it is called after a crash, too")
        return last[0]
    if not last:
        raise BadProgram("there is no class Raft(Server) in it; tercet lab new begins one")
    raise BadProgram(f"leave one server in it, not {' and '.join(each.__name__ for each in last)}")


def _lines(error: BaseException) -> str:
    """The error as Python shows it, from the program's first line on."""
    trace = error.__traceback__
    return "".join(traceback.format_exception(type(error), error, trace and trace.tb_next)).rstrip()
