"""Parse a command as a Procfile or a compose file has it, and find the Python code that it runs.

Sources: the POSIX shell's rules for quoting and assignments, and "Command line and environment" in Python's
documentation.
"""

from __future__ import annotations

import errno
import os
import re
import shlex
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple

from ...engine.escape_guard import harness
from .host_files import file_of_host, read_file_of_host
from .options import Options, parse_options

#: A quoted string, an escaped character, or a character that has a meaning for the shell.
_QUOTING_OR_OPERATOR: Final = re.compile(r"""'[^']*'|"(?:\\.|[^"\\])*"|\\.|\$\(|[|&;<>`]""", re.DOTALL)
_VARIABLE: Final = re.compile(r"\$(?:(?P<bare>[A-Za-z_]\w*)|\{(?P<braced>\w+)(?::-(?P<default>[^}]*))?\})")
_ASSIGNMENT: Final = re.compile(r"[A-Za-z_]\w*=")
_DOLLAR_PLACEHOLDER: Final = "\0"  # no argument can contain it
_PYTHON_PROGRAM_NAME: Final = re.compile(r"python(3(\.\d+)?)?")
#: Their subcommand ``run`` only selects a virtual environment.
_LAUNCHERS: Final = ("uv", "poetry", "pipenv", "pdm", "hatch")
_TEST_ENVIRONMENT_BIN: Final = sysconfig.get_path("scripts")
_VERSION_CODE: Final = "import platform; print('Python', platform.python_version())"
_EXECUTE_PERMISSIONS: Final = 0o111  # of the owner, the group and others
_HEADER_BYTES: Final = 512  # pip writes a header of three lines if the interpreter's path is long


class Command(NamedTuple):
    """What a process starts with."""

    #: The program and its arguments; not empty.
    arguments: tuple[str, ...]
    #: All of its environment variables.
    environment: Mapping[str, str]
    #: The absolute path of its working directory.
    directory: str


class TargetKind(Enum):
    """The ways to give Python a program."""

    MODULE = auto()  # ``python -m``
    CODE = auto()  # ``python -c``
    SCRIPT = auto()  # a file, such as an installed console script
    STANDARD_INPUT = auto()  # ``python -``


class Target(NamedTuple):
    """The Python code that a command runs."""

    kind: TargetKind
    #: The name of the module, the code, or the path of the script as in ``sys.argv[0]``.
    source: str
    #: ``sys.argv[1:]``
    arguments: tuple[str, ...]
    options: Options
    #: ``sys.orig_argv[1:]``
    python_arguments: tuple[str, ...]

    @property
    def name(self) -> str:
        """A short name for reports, such as "gunicorn", "shop.worker" or "manage.py"."""
        if self.kind in (TargetKind.CODE, TargetKind.STANDARD_INPUT):
            return "python"
        return os.path.basename(self.source)


class NotPython(ValueError):
    """A command's program exists, but is not written in Python."""


def default_environment(host: str) -> dict[str, str]:
    """Return the variables that every command has. Like a container, it inherits none from the test."""
    # "/data" is the simulated directory in which each process starts.
    return {"PATH": _default_search_path(), "HOME": "/data", "HOSTNAME": host, "LANG": "C.UTF-8"}


def _default_search_path() -> str:
    """Return a value for ``PATH`` with which a command finds the scripts of the test's packages."""
    # ``pip install --target DIR`` puts scripts in ``DIR/bin``. Any entry of ``sys.path`` may be such a DIR.
    candidates = [os.path.join(entry, "bin") for entry in sys.path if os.path.isabs(entry)]
    with harness():  # look at the real disk
        existing = [directory for directory in candidates if os.path.isdir(directory)]
    return os.pathsep.join([_TEST_ENVIRONMENT_BIN, *existing, "/usr/local/bin", "/usr/bin"])


def parse_command(line: str | Sequence[str], environment: Mapping[str, str], directory: str) -> Command:
    """Return the command for a line of the shell, or for a list of arguments, which is taken literally.

    A line can have quotes, leading assignments, ``exec``, ``$NAME``, ``${NAME}`` and ``${NAME:-default}``.

    Args:
        environment: The variables that the process gets. Leading assignments in the line add to them.
        directory: The absolute path of its working directory.

    Raises:
        ValueError: The line is empty, has an unset variable or an unclosed quote, or needs a real shell.
    """
    variables = dict(environment)
    if isinstance(line, str):
        words = _split_and_expand(line, environment)
        variables |= _pop_leading_assignments(words)
    else:
        words = [os.fspath(word) for word in line]
    if not words:
        raise ValueError(f"the command {line!r} names no program")
    return Command(tuple(words), variables, directory)


def _split_and_expand(line: str, environment: Mapping[str, str]) -> list[str]:
    """Split a line of the shell into words, and replace the variables in them with their values."""
    # The shell does not expand a dollar sign that is quoted or escaped. Splitting removes the quotes, so
    # such dollar signs are first replaced with a placeholder, and restored after the expansion.
    protected_line = _QUOTING_OR_OPERATOR.sub(_hide_literal_dollars, line)
    words = []
    for word in shlex.split(protected_line):
        expanded = _VARIABLE.sub(partial(_expand_variable, environment=environment), word)
        words.append(expanded.replace(_DOLLAR_PLACEHOLDER, "$"))
    return words


def _pop_leading_assignments(words: list[str]) -> dict[str, str]:
    """Remove ``exec`` and each ``NAME=value`` from the start of the list, and return the values by name."""
    variables = {}
    while words:
        if words[0] == "exec":
            del words[0]
        elif _ASSIGNMENT.match(words[0]):
            name, _, value = words.pop(0).partition("=")
            variables[name] = value
        else:
            break
    return variables


def _hide_literal_dollars(token: re.Match[str]) -> str:
    """Return a token with a placeholder for each dollar sign that the shell would not expand.

    Args:
        token: A quoted string, a backslash with the character after it, or an operator such as ``|``.

    Raises:
        ValueError: The token is an operator, which needs a real shell.
    """
    text = token[0]
    # In single quotes, every dollar sign is literal. Otherwise, only one after a backslash is.
    if text.startswith("'"):
        return text.replace("$", _DOLLAR_PLACEHOLDER)
    if text.startswith(('"', "\\")):
        return text.replace("\\$", _DOLLAR_PLACEHOLDER)
    raise ValueError(
        f"the command {token.string!r} needs a shell for {text!r}, but only Python programs are simulated."
        " Start each program with a call of its own; run migrations in the function for simulate(setup=...)"
    )


def _expand_variable(variable: re.Match[str], environment: Mapping[str, str]) -> str:
    """Return the value of ``$NAME``, ``${NAME}`` or ``${NAME:-default}``, as matched by ``_VARIABLE``."""
    name = variable["bare"] or variable["braced"]
    if variable["default"] is not None:
        # As in the shell, ``${NAME:-default}`` also gives the default for an empty value.
        return environment.get(name) or variable["default"]
    if name not in environment:
        raise ValueError(f"the command uses ${name}, which is not set; pass it with world.host(env=...)")
    return environment[name]


def reject_launcher(command: Command) -> None:
    """Raise ``ValueError`` if a command begins with a prefix such as ``uv run``."""
    program = os.path.basename(command.arguments[0])
    if program in _LAUNCHERS and command.arguments[1:2] == ("run",):
        raise ValueError(
            f"a command uses the test's Python and packages, so remove '{program} run' and its options"
        )


def find_target(command: Command) -> Target:
    """Return the code that a command runs.

    Raises:
        FileNotFoundError: The program is not on the command's ``PATH``.
        NotPython: The program is not a Python script.
        ValueError: The program is ``python``, and its arguments name no code to run.
        Escape: An option or a variable for Python is not simulated.
    """
    program, *arguments = command.arguments
    if program == sys.executable or _PYTHON_PROGRAM_NAME.fullmatch(os.path.basename(program)):
        return _parse_python_arguments(arguments, command.environment)
    path = _find_program(program, command)
    header = _read_header(path)
    if not _is_python_script(header):
        raise NotPython(f"{program} is not a Python program, and only those are simulated")
    # This becomes ``sys.argv[0]``: a path as the command has it, or else the result of the search in PATH.
    script = program if os.sep in program else path
    return _parse_python_arguments([*_options_in_shebang(header), script, *arguments], command.environment)


def _read_header(path: str) -> bytes:
    """Return at least the first lines of a program, from the host's disk or else from the real one."""
    contents = read_file_of_host(os.path.normpath(path))
    if contents is not None:
        return contents
    with harness(), open(path, "rb") as file:
        return file.read(_HEADER_BYTES)


def is_executable(command: Command) -> bool:
    """Return whether the file of a command's program has a permission to execute. Raise if it is missing."""
    path = _find_program(command.arguments[0], command)
    node = file_of_host(os.path.normpath(path))
    if node is not None:
        return bool(node.attributes.mode & _EXECUTE_PERMISSIONS)
    with harness():
        return os.access(path, os.X_OK)


def _options_in_shebang(header: bytes) -> list[str]:
    """Return the words after the name of Python in a script's first line, as in ``#!/usr/bin/python -s``."""
    first_line, _, _ = header.partition(b"\n")
    words = os.fsdecode(first_line).split()
    for position, word in enumerate(words):
        if "python" in word:
            return words[position + 1 :]
    return []


def _is_python_script(header: bytes) -> bool:
    """Return whether a file starts with a shebang for Python, or with pip's shell wrapper for long paths."""
    first_line, _, rest = header.partition(b"\n")
    if not first_line.startswith(b"#!"):
        return False
    return b"python" in first_line or rest.startswith(b"'''exec'")


def _find_program(program: str, command: Command) -> str:
    """Return the path of a program. Like the shell, search ``PATH`` only for a name without a slash."""
    if os.sep in program:
        directories = [""]
    else:
        directories = command.environment.get("PATH", os.defpath).split(os.pathsep)
    for directory in directories:
        # A relative path starts at the working directory. ``join`` drops that before an absolute one.
        path = os.path.join(command.directory, directory, program)
        if file_of_host(os.path.normpath(path)) is not None:
            return path
        with harness():  # look at the real disk
            if os.path.isfile(path):
                return path
    raise FileNotFoundError(
        errno.ENOENT, "No such program; install its package in the environment of the test", program
    )


def _parse_python_arguments(arguments: Sequence[str], environment: Mapping[str, str]) -> Target:
    """Return the code that the ``python`` program would run with these arguments. See ``find_target``."""
    options, words = parse_options(arguments, environment)
    # With -V, Python prints its version and runs nothing else.
    if "V" in options.letters:
        words = ["-c", _VERSION_CODE]
    if not words:
        raise ValueError("python needs a script, -m MODULE, -c CODE, or - to read its standard input")
    kinds = {"-m": TargetKind.MODULE, "-c": TargetKind.CODE, "-": TargetKind.STANDARD_INPUT}
    kind = kinds.get(words[0], TargetKind.SCRIPT)
    if kind in (TargetKind.MODULE, TargetKind.CODE):
        del words[0]  # the option itself; its value, the module or the code, follows it
    return Target(kind, words[0], tuple(words[1:]), options, tuple(arguments))
