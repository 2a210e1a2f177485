"""Load a student's ``Server`` subclass from a Python file."""

from __future__ import annotations

import sys
import traceback
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

from tercet.net.common.user_files import UnusableFile, read_source
from tercet.sim.model.lab.server import Server


class BadProgram(Exception):
    """The file does not define a usable server. The message gives the reason."""


def load_server(file: Path) -> type[Server]:
    """Execute ``file`` and return the single most-derived ``Server`` subclass that it defines.

    The file's directory is added to ``sys.path``.

    Raises:
        BadProgram: The file is not text, defines no server or several, or raises an exception.
        OSError: The file cannot be read.
    """
    try:
        source = read_source(file)
    except UnusableFile as error:
        raise BadProgram(str(error)) from None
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
    servers = _most_derived_servers(module)
    if not servers:
        raise BadProgram("no Server subclass found; create one with tercet lab new")
    if len(servers) > 1:
        names = " and ".join(server.__name__ for server in servers)
        raise BadProgram(f"expected one Server subclass, found {names}")
    if servers[0].__init__ is not Server.__init__:
        raise BadProgram("do not override __init__; use on_start, which is also called after a crash")
    return servers[0]


def _most_derived_servers(module: ModuleType) -> list[type[Server]]:
    """Return the distinct ``Server`` subclasses that a module defines and does not subclass further."""
    classes = [value for value in vars(module).values() if isinstance(value, type)]
    servers = [cls for cls in classes if issubclass(cls, Server) and cls.__module__ == module.__name__]
    bases = {base for server in servers for base in server.__mro__[1:]}
    return [server for server in dict.fromkeys(servers) if server not in bases]


def _format_traceback(error: BaseException) -> str:
    """Format the traceback, starting at the first frame in the student's file."""
    trace = error.__traceback__
    return "".join(traceback.format_exception(type(error), error, trace and trace.tb_next)).rstrip()
