"""Stand-ins for ``open``, ``io.FileIO`` and the calls that take an offset.

The layers above the raw file are the standard library's.
"""

from __future__ import annotations

import errno
import io
import os
import stat
import sys
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial, wraps
from operator import index
from types import FrameType
from typing import Any, Final

from ...engine.escape_guard import harness, is_guarded_thread, refuse
from ...world.host import Process
from ..io import descriptors
from ..io.buffering import BUFFER_CLASSES, StandInType, add_layers
from ..kernel import (
    FIRST_DESCRIPTOR,
    Kernel,
    current_kernel,
    current_process,
    end_call,
    os_error,
    system_call,
)
from .files import OpenFile, find_file, open_descriptor, real_file, status

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "FileIO", "adopt_subclasses", "advise", "allocate", "is_importer", "open_code", "open_file",
    "read_into_at", "write_at", "write_parts_at",
]  # fmt: skip

_MODE_FLAGS: Final = {
    "r": 0, "w": os.O_CREAT | os.O_TRUNC, "a": os.O_CREAT | os.O_APPEND, "x": os.O_CREAT | os.O_EXCL,
}  # fmt: skip
_O_CLOEXEC: Final = getattr(os, "O_CLOEXEC", 0)
_ADVICE_MAX: Final = 5  # POSIX_FADV_NOREUSE
_READ_ALL_BYTES: Final = 1 << 30
#: The import system reads and writes its own files with ``_io.FileIO``.
_IMPORTERS: Final = ("importlib._bootstrap", "_frozen_importlib", "zipimport")
#: The functions with which it writes bytecode. ``py_compile`` and programs call them too.
_IMPORT_WRITERS: Final = ("_write_atomic", "set_data")
#: The methods that are recorded as a whole. ``write`` records its call before a kill can follow it.
_RECORDED: Final = ("read", "readall", "readinto", "truncate", "close")
_RealFileIO: Any = io.FileIO
_real_open = open


def is_importer(frame: FrameType) -> bool:
    """Return whether a frame belongs to the import system, and does not write a file for another caller."""
    if not str(frame.f_globals.get("__name__")).startswith(_IMPORTERS):
        return False
    return frame.f_code.co_name not in _IMPORT_WRITERS or (
        frame.f_back is not None and is_importer(frame.f_back)
    )


def _unless_real(method: Any) -> Any:
    """Return a method that is ``method`` for a simulated file, and the inherited one for a real file."""
    inherited = getattr(_RealFileIO, method.__name__)
    real = inherited if callable(inherited) else inherited.__get__

    @wraps(method)
    def choose(self: FileIO, *args: Any, **options: Any) -> Any:
        state = self._simulated
        if state is None:
            return real(self, *args, **options)
        if state.kernel.call_log is not None and method.__name__ in _RECORDED and state.is_current():
            perform = partial(method, self, *args, **options)
            return state.kernel.call_log.file_call(method.__name__, (state.descriptor, *args), perform)
        return method(self, *args, **options)

    return choose


class _State:
    """The fields of a simulated ``FileIO``. They are kept apart from the attributes of its subclasses."""

    def __init__(self, descriptor: int, mode: str, closefd: bool, block_size: int) -> None:
        self.kernel: Kernel = current_kernel()
        self.process: Process = current_process()
        self.descriptor, self.closefd, self.block_size = descriptor, closefd, block_size
        self.readable, self.writable = "r" in mode or "+" in mode, "r" not in mode or "+" in mode
        self.mode = mode if mode != "wb+" else "rb+"
        self.description = self.kernel.find(descriptor)
        self.seekable = isinstance(self.description, OpenFile)

    def is_current(self) -> bool:
        """Return whether the caller is in the run that opened the file."""
        return is_guarded_thread() and self.kernel is Kernel.current


class FileIO(_RealFileIO, metaclass=StandInType):  # type: ignore[misc]
    """Stands in for ``io.FileIO``. An instance is real if it is opened outside a run or reads a real file."""

    __module__ = "_io"
    __slots__ = ()  # the layout of the base class, which ``adopt_subclasses`` needs
    _simulated: Any = None

    def __init__(self, file: Any, mode: str = "r", closefd: bool = True, opener: Any = None) -> None:
        is_simulated = Kernel.current is not None and is_guarded_thread()
        if not is_simulated or is_importer(sys._getframe(1)):
            self._simulated = None
            _RealFileIO.__init__(self, file, mode, closefd, opener)
            return
        if not self.closed:
            FileIO.close(self)
        if not isinstance(mode, str):
            raise TypeError(f"FileIO() argument 'mode' must be str, not {type(mode).__name__}")
        if set(mode) - set("rwaxb+"):
            raise ValueError(f"invalid mode: {mode}")
        kinds = [letter for letter in mode if letter in _MODE_FLAGS]
        if len(kinds) != 1 or mode.count("+") > 1:
            raise ValueError("Must have exactly one of create/read/write/append mode and at most one plus")
        access = os.O_RDWR if "+" in mode else os.O_RDONLY if "r" in mode else os.O_WRONLY
        is_descriptor = hasattr(file, "__index__")
        target = _open_target(file, _MODE_FLAGS[kinds[0]] | access, closefd, opener)
        if isinstance(target, str) or target < FIRST_DESCRIPTOR:
            self._simulated = None
            with harness():
                _RealFileIO.__init__(self, target, mode, closefd)
            self.name = file  # type: ignore[misc]
            return
        found = status(target)
        if stat.S_ISDIR(found.st_mode):
            if not is_descriptor:
                current_kernel().close(target)
            raise os_error(errno.EISDIR, file)
        self.name = file  # before the file is open, because a subclass can make the assignment fail
        self._simulated = _State(target, f"{kinds[0]}b{'+' * ('+' in mode)}", bool(closefd), found.st_blksize)
        if "a" in mode and self._simulated.seekable:
            find_file(target).seek(0, os.SEEK_END)

    def _open_state(self, needs: str | None = None) -> Any:
        """Return the state. Raise if the file is closed, or not open for "reading" or "writing"."""
        state = self._simulated
        if state.descriptor < 0:
            raise ValueError("I/O operation on closed file")
        if needs is not None and not (state.readable if needs == "reading" else state.writable):
            raise io.UnsupportedOperation(f"File not open for {needs}")
        return state

    def _own_state(self, needs: str | None = None) -> Any:
        """Like ``_open_state``, for a call that only the process which opened the file may make."""
        state = self._open_state(needs)
        state.description.check_owner()
        return state

    def _live_descriptor(self, needs: str | None = None) -> int:
        if not (state := self._own_state(needs)).is_current():
            raise os_error(errno.EBADF)
        descriptor: int = state.descriptor
        return descriptor

    @property
    @_unless_real
    def closed(self) -> bool:
        return bool(self._simulated.descriptor < 0)

    @property
    @_unless_real
    def closefd(self) -> Any:
        return self._simulated.closefd

    @property
    @_unless_real
    def mode(self) -> Any:
        return self._simulated.mode

    @property
    @_unless_real
    def _blksize(self) -> Any:
        return self._simulated.block_size

    @_unless_real
    def __repr__(self) -> str:
        kind = "_io.FileIO" if type(self) is FileIO else type(self).__name__
        if self.closed:
            return f"<{kind} [closed]>"
        name = f"name={self.name!r}" if hasattr(self, "name") else f"fd={self._simulated.descriptor}"
        return f"<{kind} {name} mode={self.mode!r} closefd={self.closefd}>"

    @_unless_real
    def fileno(self) -> Any:
        return self._own_state().descriptor

    @_unless_real
    def readable(self) -> Any:
        return self._open_state().readable

    @_unless_real
    def writable(self) -> Any:
        return self._open_state().writable

    @_unless_real
    def seekable(self) -> Any:
        return self._open_state().seekable

    @_unless_real
    def isatty(self) -> bool:
        self._open_state()
        return False

    @_unless_real
    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        state, offset, whence = self._own_state(), index(offset), index(whence)
        if not state.is_current():  # a buffered layer seeks before it flushes; see ``write``
            return 0
        return find_file(state.descriptor).seek(offset, whence)

    @_unless_real
    def tell(self) -> Any:
        return FileIO.seek(self, 0, os.SEEK_CUR)

    @_unless_real
    def truncate(self, size: int | None = None, /) -> int:
        file = find_file(self._live_descriptor("writing"))
        file.truncate(size := file.offset if size is None else index(size))
        return size

    @_unless_real
    def read(self, size: int | None = -1, /) -> Any:
        size, descriptor = -1 if size is None else index(size), self._live_descriptor("reading")
        if size < 0:
            return FileIO.readall(self)
        with suppress(BlockingIOError):
            return descriptors.read(descriptor, size)
        return None

    @_unless_real
    def readall(self) -> bytes | None:
        descriptor, parts = self._live_descriptor(), []
        try:
            while part := descriptors.read(descriptor, _READ_ALL_BYTES):
                parts.append(part)
        except BlockingIOError:
            if not parts:
                return None
        return b"".join(parts)

    @_unless_real
    def readinto(self, buffer: Any, /) -> int | None:
        with descriptors.writable_view(buffer) as view, suppress(BlockingIOError):
            data = descriptors.read(self._live_descriptor("reading"), len(view))
            view[: len(data)] = data
            return len(data)
        return None

    @_unless_real
    def write(self, data: Any, /) -> int | None:
        size, state = memoryview(data).nbytes, self._own_state("writing")
        if not (state.is_current() and state.process.alive):
            if state.is_current():
                system_call()
            return size  # the file has outlived its process, as that of a log handler can
        with suppress(BlockingIOError):
            if (log := state.kernel.call_log) is not None:
                perform = partial(descriptors.write, state.descriptor, data)
                return end_call(int(log.file_call("write", (state.descriptor, data), perform)))
            return end_call(descriptors.write(state.descriptor, data))
        return None

    @_unless_real
    def close(self) -> None:
        state = self._simulated
        if state.descriptor < 0:
            return
        try:
            io.RawIOBase.close(self)  # calls the ``flush`` of a subclass
        finally:
            if getattr(self, "_finalizing", False):
                self._dealloc_warn(self)
            descriptor, state.descriptor = state.descriptor, -1
            if state.closefd:
                descriptors.release(state.kernel, state.process, descriptor)

    @_unless_real
    def flush(self) -> None:
        self._open_state()

    @_unless_real
    def _dealloc_warn(self, source: object) -> None:
        state = self._simulated
        state.description.is_finalizing |= state.closefd
        if state.descriptor >= 0 and state.closefd and state.process.alive and state.is_current():
            warnings.warn(f"unclosed file {source!r}", ResourceWarning, stacklevel=3, source=source)


def _open_target(file: Any, flags: int, closefd: bool, opener: Any) -> int | str:
    """Return the descriptor for the arguments of ``FileIO``, or the path of a real file to read."""
    if hasattr(file, "__index__"):
        if not -(1 << 31) <= (descriptor := index(file)) < 1 << 31:
            raise TypeError("expected str, bytes or os.PathLike object, not int")
        if descriptor < 0:
            raise ValueError("negative file descriptor")
    else:
        if "\0" in os.fsdecode(file):
            raise ValueError("embedded null byte")
        if not closefd:
            raise ValueError("Cannot use closefd=False with file name")
        if opener is None:
            # Reading a real file is no disk operation: libraries cache it, so only the first run makes it.
            real = real_file(file) if flags == os.O_RDONLY else None
            return real or open_descriptor(file, flags | _O_CLOEXEC, 0o666)
        if not isinstance(descriptor := opener(file, flags | _O_CLOEXEC), int):
            raise TypeError("expected integer from opener")
        if descriptor < 0:
            raise ValueError(f"opener returned {descriptor}")
    if descriptor < FIRST_DESCRIPTOR and flags != os.O_RDONLY:
        descriptors.require_standard_stream("open", descriptor)
    return descriptor


def adopt_subclasses() -> Callable[[], None]:
    """Make the subclasses of ``io``'s classes from before the run inherit the stand-ins. Return the undo."""
    stand_ins: dict[Any, type] = {kind.__base__: kind for kind in (FileIO, *BUFFER_CLASSES.values())}
    adopted: dict[type, tuple[type, ...]] = {
        kind: kind.__bases__
        for real, stand_in in stand_ins.items()
        for kind in real.__subclasses__()
        if kind is not stand_in
    }
    for kind, bases in adopted.items():
        with suppress(TypeError):  # a class in C; the escape guard refuses its instances
            kind.__bases__ = tuple(stand_ins.get(base, base) for base in bases)

    def restore() -> None:
        for kind, bases in adopted.items():
            if kind.__bases__ != bases:
                kind.__bases__ = bases

    return restore


def open_file(
    file: Any,
    mode: str = "r",
    buffering: int = -1,
    encoding: str | None = None,
    errors: str | None = None,
    newline: str | None = None,
    closefd: bool = True,
    opener: Callable[[Any, int], int] | None = None,
) -> Any:
    """Stand in for ``open``."""
    text_options: dict[str, Any] = {"encoding": encoding, "errors": errors, "newline": newline}
    for name, value in {"mode": mode, **text_options}.items():
        if not isinstance(value, str) and (value is not None or name == "mode"):
            raise TypeError(f"open() argument '{name}' must be str, not {type(value).__name__}")
        if name != "mode" and value is not None and "b" in mode:
            raise ValueError(f"binary mode doesn't take a{'n' * (name != 'newline')} {name} argument")
    buffering = index(buffering)
    if set(mode) - set("rwaxbt+") or len(set(mode)) < len(mode):
        raise ValueError(f"invalid mode: {mode!r}")
    if "b" in mode and "t" in mode:
        raise ValueError("can't have text and binary mode at once")
    if sum(letter in _MODE_FLAGS for letter in mode) > 1:
        raise ValueError("must have exactly one of create/read/write/append mode")
    if "b" in mode and buffering == 1:
        message = (
            "line buffering (buffering=1) isn't supported in binary mode,"
            " the default buffer size will be used"
        )
        warnings.warn(message, RuntimeWarning, stacklevel=3)
    raw = FileIO(
        file if hasattr(file, "__index__") else os.fspath(file), mode.replace("t", ""), closefd, opener
    )
    try:
        if buffering == 0 and "b" not in mode:
            raise ValueError("can't have unbuffered text I/O")
        if buffering == 0:
            return raw
        size = buffering if buffering > 1 else _default_buffer_size(raw._blksize)
        return add_layers(raw, mode, size, line_buffering=buffering == 1, **text_options)
    except BaseException:
        raw.close()
        raise


def _default_buffer_size(block_size: int) -> int:
    """Return the size that ``open`` chooses, which decides how much data a kill loses."""
    return max(block_size, io.DEFAULT_BUFFER_SIZE) if sys.version_info >= (3, 14) else block_size


def read_into_at(descriptor: int, buffers: Sequence[Any], offset: int, flags: int = 0) -> int:
    """Stand in for ``os.preadv``."""
    if flags:
        refuse("os.preadv", "its flags are not simulated")
    return descriptors.scatter(buffers, lambda size: find_file(descriptor).read_at(size, offset))


def _file_to_change(call: str, descriptor: int) -> OpenFile:
    if index(descriptor) < FIRST_DESCRIPTOR:
        descriptors.refuse_real(call, descriptor)
    return find_file(descriptor)


def write_at(descriptor: int, data: Any, offset: int) -> int:
    """Stand in for ``os.pwrite``."""
    payload = bytes(memoryview(data))
    return _file_to_change("os.pwrite", descriptor).write_at(payload, index(offset))


def write_parts_at(descriptor: int, buffers: Sequence[Any], offset: int, flags: int = 0) -> int:
    """Stand in for ``os.pwritev``."""
    if flags:
        refuse("os.pwritev", "its flags are not simulated")
    return write_at(descriptor, b"".join(buffers), offset)


def allocate(descriptor: int, offset: int, length: int) -> None:
    """Stand in for ``os.posix_fallocate``."""
    _file_to_change("os.posix_fallocate", descriptor).allocate(offset, length)


def advise(descriptor: int, offset: int, length: int, advice: int) -> None:
    """Stand in for ``os.posix_fadvise``. Linux is free to ignore the advice."""
    find_file(descriptor)
    if length < 0 or not 0 <= advice <= _ADVICE_MAX:
        raise os_error(errno.EINVAL)


def open_code(path: str) -> Any:
    """Stand in for ``io.open_code``."""
    if not isinstance(path, str):
        raise TypeError(f"open_code() argument 'path' must be str, not {type(path).__name__}")
    return open_file(path, "rb")
