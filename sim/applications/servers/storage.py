"""The real files of a server: its initial data, the copy that a run changes, and the compiled libraries.

PostgreSQL does not run as root, so root starts the servers as the user "nobody". That user cannot enter
root's temporary directories, and the address of a Unix socket has at most 107 bytes. A server therefore gets
its directory as an open descriptor, and uses the path ``/proc/self/fd/N``.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

from tercet.sim.common.extensions import ServerError

from .programs import ServerKind, find_compiler

_NOBODY_ID: Final = 65534
_PROGRAM_TIMEOUT_SECONDS: Final = 300


def descriptor_path(descriptor: int) -> str:
    """Return a path of an open file that is also valid in a child which inherits the descriptor."""
    return f"/proc/self/fd/{descriptor}"


def process_options(**variables: str) -> dict[str, Any]:
    """Return the options of ``Popen`` for a server's program, with these environment variables.

    The server gets a fixed environment, so that it behaves alike on every machine. Only the search path for
    libraries is passed on, because its installation may need that.
    """
    environment = {"PATH": os.defpath, "TZ": "UTC", **variables}
    if "LD_LIBRARY_PATH" in os.environ:
        environment["LD_LIBRARY_PATH"] = os.environ["LD_LIBRARY_PATH"]
    options: dict[str, Any] = {"env": environment, "stdin": subprocess.DEVNULL}
    if os.geteuid() == 0:  # PostgreSQL does not run as root, so switch to the user "nobody"
        options |= {"user": _NOBODY_ID, "group": _NOBODY_ID, "extra_groups": []}
    return options


def build_library(name: str, directory: Path) -> Path:
    """Compile this package's file ``name``.c into ``directory``, once. Raises ``ServerError``."""
    library = directory / f"{name}.so"
    if not library.exists():
        # Compile under another name, so that an interrupted build is not mistaken for a finished one.
        unfinished = library.with_suffix(".new")
        source = Path(__file__).with_name(f"{name}.c")
        _run_program(
            [find_compiler(), "-shared", "-fPIC", "-o", str(unfinished), str(source), "-ldl", "-pthread"]
        )
        unfinished.chmod(0o755)  # the server may run as another user
        unfinished.rename(library)
    return library


class DataDirectory:
    """The data of one server, below ``root``. Only one run at a time may use it."""

    def __init__(self, root: Path, kind: ServerKind) -> None:
        self._kind = kind
        #: What each run starts from. It exists only once it is complete.
        self._initial = root / "initial"
        #: The directory of the running server.
        self.path = root / "data"
        #: The output of the running server.
        self.log = root / "log"

    def restore(self) -> None:
        """Make ``path`` equal to the initial data, which the first call creates. Raises ``ServerError``."""
        if self._initial.exists():
            _copy_differences(str(self._initial), str(self.path))
        else:
            self._initialize()
            self.save()

    def _initialize(self) -> None:
        """Create ``path`` with the data of a newly installed server."""
        # An earlier attempt may have been interrupted, and have left partial data.
        shutil.rmtree(self.path, ignore_errors=True)
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        _make_server_directory(str(self.path))
        # The program may run as the user "nobody", who cannot enter the parent directory. So it reaches its
        # directory through an inherited descriptor.
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            command = self._kind.initialization_command(descriptor_path(descriptor))
            if command:  # Redis needs no initialization
                _run_program(command, cwd="/", pass_fds=[descriptor], **process_options())
        finally:
            os.close(descriptor)
        self._kind.configure(self.path)

    def save(self) -> None:
        """Make the data of a server that has shut down the initial data."""
        unfinished = self._initial.with_suffix(".new")
        # The update happens under another name, so that an interrupted one leaves no partial initial data.
        # It starts from the old data, or from what an interrupted update has left, to copy only the changes.
        if self._initial.exists():
            self._initial.rename(unfinished)
        elif not unfinished.exists():
            _make_server_directory(str(unfinished))
        _copy_differences(str(self.path), str(unfinished))
        unfinished.rename(self._initial)


def _run_program(command: list[str], **options: Any) -> None:
    """Run a real program to its end. Raise ``ServerError`` if it fails or cannot start."""
    try:
        subprocess.run(command, check=True, capture_output=True, timeout=_PROGRAM_TIMEOUT_SECONDS, **options)
    except subprocess.CalledProcessError as error:
        raise ServerError(f"{command[0]} has failed:\n{error.stderr.decode(errors='replace')}") from None
    except (OSError, subprocess.TimeoutExpired) as error:
        user = ' as the user "nobody"' if "user" in options else ""
        raise ServerError(f"cannot run {command[0]}{user}: {error}") from None


def _chown_to_server_user(path: str) -> None:
    """Give a file to the user "nobody" if the server will run as that user, as it does under root."""
    if os.geteuid() == 0:
        os.chown(path, _NOBODY_ID, _NOBODY_ID, follow_symlinks=False)


def _make_server_directory(path: str) -> None:
    os.mkdir(path, 0o700)
    _chown_to_server_user(path)


def _copy_differences(source: str, target: str) -> None:
    """Make the directory ``target`` equal to ``source``. Like rsync, copy only the files that differ."""
    # The entries of the target that we have not yet seen in the source. Those that remain are removed.
    unmatched_in_target = {entry.name: entry for entry in os.scandir(target)}
    for entry in list(os.scandir(source)):
        copy_path = f"{target}/{entry.name}"
        old_copy = unmatched_in_target.pop(entry.name, None)
        can_keep_copy = old_copy is not None and _is_up_to_date(old_copy, entry)
        if old_copy is not None and not can_keep_copy:
            _remove(old_copy)

        # Other kinds of entry, such as sockets and links, are not copied.
        if entry.is_dir(follow_symlinks=False):
            if not can_keep_copy:
                _make_server_directory(copy_path)
            _copy_differences(entry.path, copy_path)
        elif entry.is_file(follow_symlinks=False) and not can_keep_copy:
            shutil.copy2(entry.path, copy_path)  # keeps the timestamp for the next comparison
            _chown_to_server_user(copy_path)
    for leftover in unmatched_in_target.values():
        _remove(leftover)


def _is_up_to_date(copy: os.DirEntry[str], original: os.DirEntry[str]) -> bool:
    """Return whether two entries are both directories, or are files with the same size and timestamp."""
    is_copy_a_directory = copy.is_dir(follow_symlinks=False)
    is_original_a_directory = original.is_dir(follow_symlinks=False)
    if is_copy_a_directory or is_original_a_directory:
        return is_copy_a_directory and is_original_a_directory
    return _size_and_mtime(copy) == _size_and_mtime(original)


def _size_and_mtime(file: os.DirEntry[str]) -> tuple[int, int]:
    status = file.stat(follow_symlinks=False)
    return status.st_size, status.st_mtime_ns


def _remove(entry: os.DirEntry[str]) -> None:
    if entry.is_dir(follow_symlinks=False):
        shutil.rmtree(entry.path)
    else:
        os.unlink(entry.path)
