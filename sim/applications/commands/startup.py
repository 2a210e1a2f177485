"""What Python does before it runs the main module: apply its options, open its streams, and import ``site``.

The functions run in the main thread of a new command, while ``sys`` has that command's own values.

Sources: "Command line and environment" and the module ``site`` in Python's documentation, and PEP 829.
"""

from __future__ import annotations

import codecs
import ctypes
import faulthandler
import io
import os
import pkgutil
import site
import sys
import sysconfig
import tempfile
import traceback
import warnings
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from ...engine.escape_guard import harness
from ...engine.origins import is_installed
from ...host_os.kernel import current_kernel
from .options import Options
from .output import is_read_by_test

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_FLAG_BY_LETTER: Final = {
    "B": "dont_write_bytecode",
    "E": "ignore_environment",
    "I": "isolated",
    "P": "safe_path",
    "S": "no_site",
    "d": "debug",
    "q": "quiet",
    "s": "no_user_site",
}
#: The options for these flags are refused, so a command has them off even if the test has them on.
_FLAGS_THAT_ARE_OFF: Final = ("bytes_warning", "inspect", "interactive", "optimize", "verbose")
_STANDARD_LIBRARY: Final = os.path.dirname(sysconfig.get_path("stdlib"))
_REAL_FLAGS: Final[Any] = sys.flags

# Python code cannot create an instance of the class of ``sys.flags``, and C code needs a genuine one.
_new_struct_sequence = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object)(
    ("PyStructSequence_New", ctypes.pythonapi)
)
_address_of_field = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_ssize_t)(
    ("PyStructSequence_GetItem", ctypes.pythonapi)
)
_set_field = ctypes.PYFUNCTYPE(None, ctypes.py_object, ctypes.c_ssize_t, ctypes.py_object)(
    ("PyStructSequence_SetItem", ctypes.pythonapi)
)
_add_reference = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("Py_IncRef", ctypes.pythonapi))


# -- options --------------------------------------------------------------------------------------


def apply_options(options: Options) -> None:
    """Give ``sys``, ``warnings`` and the other modules the state that the options select."""
    vars(sys)["flags"] = _new_flags(_flag_values(options))
    sys.dont_write_bytecode = "B" in options.letters
    sys._xoptions = dict(options.extended)
    sys.warnoptions = _warning_options(options)
    vars(warnings)["_processoptions"](sys.warnoptions)

    digits = options.setting("int_max_str_digits", "PYTHONINTMAXSTRDIGITS")
    if digits is not None:
        sys.set_int_max_str_digits(int(digits))
    if options.is_development_mode or options.setting("faulthandler", "PYTHONFAULTHANDLER") is not None:
        faulthandler.enable()
    _set_breakpoint_hook(options.variables.get("PYTHONBREAKPOINT"))
    # A run presets the directory. With None, ``tempfile`` reads these variables when it first needs it.
    if os.environ.keys() & {"TMPDIR", "TEMP", "TMP"}:
        tempfile.tempdir = None


def _set_breakpoint_hook(hook_name: str | None) -> None:
    """Apply a command's PYTHONBREAKPOINT. The built-in hook would read the variable of the real process."""
    if hook_name == "0":  # this value disables breakpoints
        sys.breakpointhook = lambda *_, **__: None
    elif hook_name is not None:
        sys.breakpointhook = lambda *args, **keywords: pkgutil.resolve_name(hook_name)(*args, **keywords)


def _flag_values(options: Options) -> dict[str, int]:
    """Return the fields of ``sys.flags`` that can differ from those of the test."""
    values = dict.fromkeys(_FLAGS_THAT_ARE_OFF, 0)
    for letter, flag in _FLAG_BY_LETTER.items():
        values[flag] = letter in options.letters
    values["dev_mode"] = options.is_development_mode
    values["hash_randomization"] = options.variables.get("PYTHONHASHSEED") != "0"

    values["utf8_mode"] = _is_utf8_mode(options)
    digits = options.setting("int_max_str_digits", "PYTHONINTMAXSTRDIGITS")
    if digits is not None:
        values["int_max_str_digits"] = int(digits)
    return values


def _is_utf8_mode(options: Options) -> bool:
    """Return whether Python would enable its UTF-8 mode, by an option or by default (PEPs 540 and 686)."""
    setting = options.setting("utf8", "PYTHONUTF8")
    if setting is not None:
        return setting != "0"
    locale_name = os.environ.get("LC_ALL") or os.environ.get("LC_CTYPE") or os.environ.get("LANG") or "C"
    return sys.version_info >= (3, 15) or locale_name in ("C", "POSIX")


def _new_flags(changes: Mapping[str, int]) -> Any:
    """Return a copy of the real ``sys.flags``, with other values for some of its fields."""
    cls = type(_REAL_FLAGS)
    # The newer fields are not items of the tuple, so only C code can read them by position.
    addresses = [_address_of_field(_REAL_FLAGS, position) for position in range(cls.n_fields)]
    values = [ctypes.cast(address, ctypes.py_object).value for address in addresses]
    for name, value in changes.items():
        position = cls.__match_args__.index(name)
        values[position] = type(values[position])(value)  # some fields are booleans, and most are integers
    flags = _new_struct_sequence(cls)
    for position, value in enumerate(values):
        _add_reference(value)  # the next call takes this reference over
        _set_field(flags, position, value)
    return flags


def _warning_options(options: Options) -> list[str]:
    """Return the value of ``sys.warnoptions``, in which later entries take precedence."""
    entries = ["default"] if options.is_development_mode else []
    entries += options.variables.get("PYTHONWARNINGS", "").split(",")
    entries += options.warnings
    return [entry for entry in dict.fromkeys(entries) if entry]


# -- the standard streams -------------------------------------------------------------------------


def open_streams(descriptors: tuple[int, int, int], options: Options) -> None:
    """Open ``sys.stdin``, ``sys.stdout`` and ``sys.stderr`` on these descriptors."""
    # From now on, the simulator maps this process's uses of the numbers 0, 1 and 2 to these descriptors.
    current_kernel().state().standard_streams = descriptors
    encoding, _, errors = options.variables.get("PYTHONIOENCODING", "").partition(":")
    if not errors:
        errors = "strict" if encoding else "surrogateescape"  # the latter as in the locale C.UTF-8
    encoding = codecs.lookup(encoding or "utf-8").name

    for name, descriptor in zip(("stdin", "stdout", "stderr"), descriptors, strict=True):
        stream = _open_stream(name, descriptor, encoding, errors, is_unbuffered="u" in options.letters)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _open_stream(name: str, descriptor: int, encoding: str, errors: str, *, is_unbuffered: bool) -> Any:
    """Return the text file for the standard stream ``name``, such as "stdout"."""
    mode = "r" if name == "stdin" else "w"
    has_buffer = name == "stdin" or not is_unbuffered  # -u applies only to the output streams
    buffering = -1 if has_buffer else 0  # -1 selects the default size
    binary: Any = open(descriptor, f"{mode}b", buffering, closefd=False)  # noqa: SIM115
    raw = binary.raw if has_buffer else binary
    raw.name = f"<{name}>"
    # The output for the test is treated like a terminal's, so that a kill loses no complete line of the log.
    is_line_buffered = not is_unbuffered and (name == "stderr" or is_read_by_test(descriptor))
    stream: Any = io.TextIOWrapper(
        binary,
        encoding,
        errors="backslashreplace" if name == "stderr" else errors,
        newline="\n",
        line_buffering=is_line_buffered,
        write_through=is_unbuffered,
    )
    stream.mode = mode
    return stream


# -- the module "site" ----------------------------------------------------------------------------


def module_search_path(options: Options, path_of_test: Sequence[str]) -> list[str]:
    """Return ``sys.path`` without the entry for the main module: PYTHONPATH, and then the test's entries."""
    own_entries = []
    if "PYTHONPATH" in options.variables:
        # An empty entry stands for the working directory.
        own_entries = list(map(os.path.abspath, options.variables["PYTHONPATH"].split(os.pathsep)))
    # A relative entry would mean something else in the command's working directory.
    inherited = [entry for entry in path_of_test if os.path.isabs(entry)]
    if "S" in options.letters:  # without ``site``, only the standard library is on the path
        inherited = [
            entry for entry in inherited if entry.startswith(_STANDARD_LIBRARY) and not is_installed(entry)
        ]
    return list(dict.fromkeys(own_entries + inherited))


class _StartupHook(NamedTuple):
    """Code that a package has installed for the start of every Python."""

    file: Path  # the ``.pth`` or ``.start`` file
    line: str  # a statement in the former, and an entry point in the latter


def import_site(options: Options) -> None:
    """Run the code that ``site`` would: that of ``.pth`` files, ``sitecustomize`` and ``usercustomize``.

    The directories that ``site`` adds are on the path already, because they are on the test's.
    """
    if "S" in options.letters:
        return
    has_user_site = bool(site.ENABLE_USER_SITE) and "s" not in options.letters
    with harness():  # the packages are installed on the real disk
        hooks = _startup_hooks(has_user_site)
    for hook in hooks:
        _run_hook(hook)
    site.execsitecustomize()
    if has_user_site:
        site.execusercustomize()


@cache
def _startup_hooks(has_user_site: bool) -> list[_StartupHook]:
    """Return the hooks of the installed packages, in the order in which Python runs them.

    These are the import statements in ``.pth`` files and, from Python 3.15, the entry points in ``.start``
    files.
    """
    directories = site.getsitepackages()
    if has_user_site:
        directories = [site.getusersitepackages(), *directories]
    statements = []
    entry_points = []
    for directory in map(Path, directories):
        start_files = sorted(directory.glob("[!.]*.start")) if sys.version_info >= (3, 15) else []
        for file in start_files:
            entry_points += _entry_points_in(file)
        for file in sorted(directory.glob("[!.]*.pth")):
            is_replaced_by_start_file = file.with_suffix(".start") in start_files
            if not is_replaced_by_start_file:
                statements += _import_statements_in(file)
    return statements + entry_points


def _entry_points_in(start_file: Path) -> list[_StartupHook]:
    lines = [line.strip() for line in _lines_of(start_file)]
    return [_StartupHook(start_file, line) for line in lines if line and not line.startswith("#")]


def _import_statements_in(pth_file: Path) -> list[_StartupHook]:
    lines = _lines_of(pth_file)
    return [_StartupHook(pth_file, line) for line in lines if line.startswith(("import ", "import\t"))]


def _lines_of(file: Path) -> list[str]:
    try:
        return file.read_text(encoding="utf-8-sig", errors="replace").splitlines()
    except OSError:  # ``site`` skips such a file too
        return []


def _run_hook(hook: _StartupHook) -> None:
    """Run one hook. Like Python, print its error and go on."""
    # The statements that setuptools writes for namespace packages read this variable from the frame.
    sitedir = str(hook.file.parent)
    try:
        if hook.file.suffix == ".start":
            pkgutil.resolve_name(hook.line)()
        else:
            exec(hook.line, dict(vars(site)), {"sitedir": sitedir})
    except Exception:
        print(f"Error processing {hook.file}:", file=sys.stderr)
        traceback.print_exc()
