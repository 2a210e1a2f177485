"""Stand-ins for ``open``, ``io.FileIO`` and the calls that take an offset.

The layers above the raw file are the standard library's.

A ``FileIO`` is either real, and then behaves like the standard class, or simulated, and then keeps its fields
in a ``_FileState``. Methods with the decorator ``_only_if_simulated`` run only for simulated files.
Descriptors below ``FIRST_DESCRIPTOR`` are real.

A file object can outlive the simulated process and the run that opened it, for example in a global variable
or as garbage. Its methods must then not touch the simulation.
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
from contextvars import Context
from functools import partial, wraps
from operator import index
from types import FrameType
from typing import Any, Final

from ...engine.escape_guard import harness, is_guarded_thread, refuse
from ...engine.origins import is_import_system, is_tercet
from ...world.host import CURRENT_PROCESS, Process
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
from ..native_threads import is_native_thread
from .files import OpenFile, begin_file_call, open_descriptor
from .metadata import status
from .paths import real_path_of

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_MODE_FLAGS: Final = {
    "r": 0,
    "w": os.O_CREAT | os.O_TRUNC,
    "a": os.O_CREAT | os.O_APPEND,
    "x": os.O_CREAT | os.O_EXCL,
}
_O_CLOEXEC: Final = getattr(os, "O_CLOEXEC", 0)
_ADVICE_MAX: Final = 5  # POSIX_FADV_NOREUSE
_READ_ALL_BYTES: Final = 1 << 30  # the size of each read in ``readall``
_C_INT_LIMIT: Final = 1 << 31
#: The special values of the argument ``buffering`` of ``open``.
_UNBUFFERED: Final = 0
_LINE_BUFFERED: Final = 1
_LINE_BUFFERING_WARNING: Final = (
    "line buffering (buffering=1) isn't supported in binary mode, the default buffer size will be used"
)
#: The functions with which the import system writes bytecode. ``py_compile`` and programs call them too.
_BYTECODE_WRITERS: Final = ("_write_atomic", "set_data")
#: The methods that ``_only_if_simulated`` adds to the call log. ``write`` adds itself, before a kill can
#: follow it.
_LOGGED_METHODS: Final = ("read", "readall", "readinto", "truncate", "close")
#: The methods that use the file's contents or position.
_IO_METHODS: Final = ("read", "readall", "readinto", "seek", "write", "truncate")
_RealFileIO: Any = io.FileIO


def is_importer(frame: FrameType) -> bool:
    """Return whether ``frame`` is the import system working on its own files, which are on the real disk.

    The functions in ``_BYTECODE_WRITERS`` belong to the import system, but ``py_compile`` and programs call
    them too. A frame of one of them therefore counts only if the import system has called it.
    """
    if not is_import_system(frame.f_globals.get("__name__")):
        return False
    if frame.f_code.co_name in _BYTECODE_WRITERS:
        return frame.f_back is not None and is_importer(frame.f_back)
    return True


def _only_if_simulated(method: Any) -> Any:
    """Decorate a method of ``FileIO``, so that it runs only for a simulated file.

    For a real file, the wrapper calls the method of the standard ``FileIO`` instead. It also adds the calls
    of ``_LOGGED_METHODS`` to the call log, which lists a program's calls in a failure report.
    """
    inherited = getattr(_RealFileIO, method.__name__)
    # If the inherited member is a property, then its getter is the function to call.
    real_method = inherited if callable(inherited) else inherited.__get__
    does_io = method.__name__ in _IO_METHODS
    is_logged = method.__name__ in _LOGGED_METHODS

    @wraps(method)
    def choose(self: FileIO, *args: Any, **options: Any) -> Any:
        """Call ``method`` for a simulated file, and ``real_method`` for a real one."""
        state = self._simulated
        if state is None:  # the file is real
            return real_method(self, *args, **options)
        is_call_from_outside = state.kernel is Kernel.current and not is_guarded_thread()
        if is_call_from_outside and does_io and is_native_thread():
            return _call_in_native_thread(self._state_if_open(), method.__name__, *args)
        log = state.kernel.call_log  # None, except in the run that a report shows
        if log is not None and is_logged and state.is_in_own_run():
            perform = partial(method, self, *args, **options)
            # The log calls ``perform``, records the call, and returns its result.
            return log.file_call(method.__name__, (state.descriptor, *args), perform)
        return method(self, *args, **options)

    return choose


def _call_in_native_thread(state: _FileState, method: str, *args: Any) -> Any:
    """Perform one of ``_IO_METHODS`` for a thread that C code has started, or fail the run.

    Such a thread is outside the simulation, so it may do only what can neither wake a simulated thread nor
    change the disk. That is to print to a command's output, as a callback may, and to read a simulated file,
    as Arrow does in its own threads while the program waits.
    """
    file = state.description
    if method == "write" and file.is_command_output:
        return _print_in_native_thread(state, data=args[0])
    if not isinstance(file, OpenFile) or method in ("write", "truncate"):
        reason = "it can only read simulated files, so give it an io.BytesIO to write to"
        state.kernel.native_threads.refuse(f"FileIO.{method}", reason)
    if method == "seek":
        return file.seek(*args)
    if method == "readinto":
        return _read_into_in_native_thread(file, buffer=args[0])
    return _read_in_native_thread(file, size=args[0] if args else None)  # for ``read`` and ``readall``


def _print_in_native_thread(state: _FileState, data: Any) -> int:
    """Write to a command's standard output or error, on behalf of the process that has opened the file."""
    context = Context()  # identifies the process of this output for the timeline
    context.run(CURRENT_PROCESS.set, state.process)
    return context.run(state.description.write, bytes(data))


def _read_into_in_native_thread(file: OpenFile, buffer: Any) -> int:
    """Read into ``buffer``, and return the number of bytes read."""
    with descriptors.writable_view(buffer) as view:
        data = file.read_outside_simulation(len(view))
        view[: len(data)] = data
    return len(data)


def _read_in_native_thread(file: OpenFile, size: int | None) -> bytes:
    """Read at most ``size`` bytes. If ``size`` is None or negative, read to the end of the file."""
    if size is None or size < 0:
        size = file.node.contents.size
    return file.read_outside_simulation(size)


class _FileState:
    """The fields of a simulated ``FileIO``. They are kept apart from the attributes of its subclasses."""

    def __init__(self, descriptor: int, mode: str, closefd: bool, block_size: int) -> None:
        """Describe a file that the caller has just opened. ``mode`` is binary, such as "rb" or "wb+"."""
        self.kernel: Kernel = current_kernel()  # identifies the run that opened the file
        self.process: Process = current_process()  # the process that opened the file
        self.descriptor = descriptor  # -1 once the file is closed
        self.closefd = closefd  # closing the file closes the descriptor
        self.block_size = block_size  # ``st_blksize``
        self.readable = "r" in mode or "+" in mode
        self.writable = "r" not in mode or "+" in mode
        self.mode = "rb+" if mode == "wb+" else mode  # as CPython reports it
        self.description = self.kernel.find(descriptor)  # the kernel's open file, pipe or socket
        self.seekable = isinstance(self.description, OpenFile)  # it is no pipe or socket

    def is_in_own_run(self) -> bool:
        """Return whether the caller is in the run that opened the file."""
        return is_guarded_thread() and self.kernel is Kernel.current


class FileIO(_RealFileIO, metaclass=StandInType):  # type: ignore[misc]
    """Stands in for ``io.FileIO``. An instance is real if it is opened outside a run or reads a real file."""

    __module__ = "_io"
    __slots__ = ()  # the layout of the base class, which ``adopt_subclasses`` needs
    _simulated: Any = None  # the ``_FileState``, or None for a real file

    def __init__(self, file: Any, mode: str = "r", closefd: bool = True, opener: Any = None) -> None:
        """Open a path or wrap a descriptor, and decide whether this object is real or simulated."""
        is_in_simulation = Kernel.current is not None and is_guarded_thread()
        # The import system gets real files too, because modules are installed on the real disk.
        if not is_in_simulation or is_importer(sys._getframe(1)):
            self._simulated = None
            _RealFileIO.__init__(self, file, mode, closefd, opener)
            return
        if not self.closed:  # ``__init__`` is called a second time
            FileIO.close(self)

        flags, binary_mode = _parse_raw_mode(mode)
        target = _descriptor_or_real_path(file, flags, closefd, opener)
        # The target is real if it is the path of a real file that is only read, or a descriptor of the real
        # process, such as that of stdout. Otherwise it is a simulated descriptor.
        if isinstance(target, str) or target < FIRST_DESCRIPTOR:
            self._simulated = None
            with harness():  # allows access to real files
                _RealFileIO.__init__(self, target, mode, closefd)
            self.name = file  # type: ignore[misc]
        else:
            _init_simulated_file(self, file, target, binary_mode, closefd)

    def _state_if_open(self, needs: str | None = None) -> Any:
        """Return the ``_FileState`` of this simulated file, after checking that it is open.

        Args:
            needs: "reading" or "writing" if the file must be open for that, or None if any mode will do.
        """
        state = self._simulated
        if state.descriptor < 0:
            raise ValueError("I/O operation on closed file")
        if needs == "reading" and not state.readable:
            raise io.UnsupportedOperation("File not open for reading")
        if needs == "writing" and not state.writable:
            raise io.UnsupportedOperation("File not open for writing")
        return state

    def _state_if_open_and_owned(self, needs: str | None = None) -> Any:
        """Return the state of this open file. Fail the run if the file belongs to another process.

        ``needs`` is "reading" or "writing" if the file must be open for that.
        """
        state = self._state_if_open(needs)
        state.description.check_owner()
        return state

    def _usable_descriptor(self, needs: str | None = None) -> int:
        """Return the descriptor, after checking that the file is open and the calling process may use it.

        ``needs`` is "reading" or "writing" if the file must be open for that. Raise EBADF if the file has
        outlived the run that opened it.
        """
        state = self._state_if_open_and_owned(needs)
        if not state.is_in_own_run():
            raise os_error(errno.EBADF)
        descriptor: int = state.descriptor
        return descriptor

    @property
    @_only_if_simulated
    def closed(self) -> bool:
        return bool(self._simulated.descriptor < 0)

    @property
    @_only_if_simulated
    def closefd(self) -> Any:
        return self._simulated.closefd

    @property
    @_only_if_simulated
    def mode(self) -> Any:
        return self._simulated.mode

    @property
    @_only_if_simulated
    def _blksize(self) -> Any:
        return self._simulated.block_size

    @_only_if_simulated
    def __repr__(self) -> str:
        kind = "_io.FileIO" if type(self) is FileIO else type(self).__name__
        if self.closed:
            return f"<{kind} [closed]>"
        name = f"name={self.name!r}" if hasattr(self, "name") else f"fd={self._simulated.descriptor}"
        return f"<{kind} {name} mode={self.mode!r} closefd={self.closefd}>"

    @_only_if_simulated
    def fileno(self) -> Any:
        return self._state_if_open_and_owned().descriptor

    @_only_if_simulated
    def readable(self) -> Any:
        return self._state_if_open().readable

    @_only_if_simulated
    def writable(self) -> Any:
        return self._state_if_open().writable

    @_only_if_simulated
    def seekable(self) -> Any:
        return self._state_if_open().seekable

    @_only_if_simulated
    def isatty(self) -> bool:
        self._state_if_open()  # raises if the file is closed
        return False

    @_only_if_simulated
    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        state = self._state_if_open_and_owned()
        offset = index(offset)
        whence = index(whence)
        # If the run that opened the file is over, the buffered file around this one may still seek and flush
        # when it is closed. That must neither fail nor touch the simulation, so any position will do.
        if not state.is_in_own_run():
            return 0
        return begin_file_call(state.descriptor).seek(offset, whence)

    @_only_if_simulated
    def tell(self) -> Any:
        return FileIO.seek(self, 0, os.SEEK_CUR)

    @_only_if_simulated
    def truncate(self, size: int | None = None, /) -> int:
        file = begin_file_call(self._usable_descriptor(needs="writing"))
        size = file.offset if size is None else index(size)
        file.truncate(size)
        return size

    @_only_if_simulated
    def read(self, size: int | None = -1, /) -> Any:
        size = -1 if size is None else index(size)
        descriptor = self._usable_descriptor(needs="reading")
        if size < 0:
            return FileIO.readall(self)
        # A raw file returns None if it is non-blocking and has no data.
        with suppress(BlockingIOError):
            return descriptors.read(descriptor, size)
        return None

    @_only_if_simulated
    def readall(self) -> bytes | None:
        """Read to the end of the file. Return None if a non-blocking file has no data yet."""
        descriptor = self._usable_descriptor()
        parts = []
        try:
            while part := descriptors.read(descriptor, _READ_ALL_BYTES):
                parts.append(part)
        except BlockingIOError:
            if not parts:
                return None
        return b"".join(parts)

    @_only_if_simulated
    def readinto(self, buffer: Any, /) -> int | None:
        # A raw file returns None if it is non-blocking and has no data.
        with descriptors.writable_view(buffer) as view, suppress(BlockingIOError):
            data = descriptors.read(self._usable_descriptor(needs="reading"), len(view))
            view[: len(data)] = data
            return len(data)
        return None

    @_only_if_simulated
    def write(self, data: Any, /) -> int | None:
        """Write ``data``, and return the number of bytes written, or None if a non-blocking file is full."""
        size = memoryview(data).nbytes
        state = self._state_if_open_and_owned(needs="writing")
        # A file can outlive its run or its process, as that of a log handler does. In both cases, discard the
        # data and pretend that it was written.
        if not state.is_in_own_run():
            return size
        if not state.process.alive:
            system_call()  # raises ``ProcessDied`` if the caller is that dead process
            return size

        # The call log lists the program's calls in the report of a failed test. Other runs have none.
        log = state.kernel.call_log
        with suppress(BlockingIOError):
            if log is None:
                written = descriptors.write(state.descriptor, data)
            else:
                perform = partial(descriptors.write, state.descriptor, data)
                written = int(log.file_call("write", (state.descriptor, data), perform))
            # ``end_call`` returns its argument, unless the write has triggered a fault that kills the caller.
            return end_call(written)
        return None  # the write would have blocked

    @_only_if_simulated
    def close(self) -> None:
        """Flush the file and close it. It is closed even if the flush fails."""
        state = self._simulated
        if state.descriptor < 0:  # it is closed already
            return
        try:
            io.RawIOBase.close(self)  # calls the ``flush`` of a subclass
        finally:
            if getattr(self, "_finalizing", False):  # CPython sets it when it collects an open file
                self._dealloc_warn(self)
            # Mark the file as closed first, because releasing the descriptor raises if the process is killed.
            descriptor = state.descriptor
            state.descriptor = -1
            if state.closefd:
                descriptors.release(state.kernel, state.process, descriptor)

    @_only_if_simulated
    def flush(self) -> None:
        self._state_if_open()  # raises if the file is closed

    @_only_if_simulated
    def _dealloc_warn(self, source: object) -> None:
        """Warn about an unclosed file. CPython calls this when it collects the file object ``source``.

        ``source`` is this raw file, or the buffered or text file around it.
        """
        state = self._simulated
        # The descriptor belongs to other code, so this object does not leak it.
        if not state.closefd:
            return
        # CPython is about to flush and close the file, in whichever simulated process has triggered the
        # garbage collection. That must not fail the run as a use of another process's file.
        state.description.is_finalizing = True
        # Warn only if the program is at fault: not if its process was killed or its run is over.
        is_open = state.descriptor >= 0
        if is_open and state.process.alive and state.is_in_own_run():
            level = _stack_level_of_program()
            warnings.warn(f"unclosed file {source!r}", ResourceWarning, stacklevel=level, source=source)


def _stack_level_of_program() -> int:
    """Return the ``stacklevel`` with which the caller's warning names the first line outside Tercet."""
    level = 1
    frame = sys._getframe(1)
    while frame.f_back is not None and is_tercet(frame.f_globals.get("__name__")):
        frame = frame.f_back
        level += 1
    return level


def _init_simulated_file(raw: FileIO, file: Any, descriptor: int, binary_mode: str, closefd: bool) -> None:
    """Make the new object ``raw`` use a simulated descriptor. Raise EISDIR if that is a directory's.

    Args:
        file: The path or descriptor that the program has passed to ``FileIO``.
    """
    file_status = status(descriptor)
    if stat.S_ISDIR(file_status.st_mode):
        if not _is_descriptor(file):  # a descriptor that the program has passed stays open
            current_kernel().close(descriptor)
        raise os_error(errno.EISDIR, file)
    # Set the name before ``_simulated``, which marks the object as open. A subclass can make the assignment
    # of the name raise, and the object must stay closed in that case.
    raw.name = file
    raw._simulated = _FileState(descriptor, binary_mode, bool(closefd), file_status.st_blksize)
    appends = "a" in binary_mode
    if appends and raw._simulated.seekable:  # as in CPython, ``tell`` then returns the size of the file
        begin_file_call(descriptor).seek(0, os.SEEK_END)


def _is_descriptor(file: Any) -> bool:
    """Return whether the first argument of ``open`` is an integer, and not a path."""
    return hasattr(file, "__index__")


def _parse_raw_mode(mode: Any) -> tuple[int, str]:
    """Check the mode of a ``FileIO``, with the errors of CPython.

    Return the flags for ``os.open``, and the mode in its normal form, such as "rb" or "wb+".
    """
    if not isinstance(mode, str):
        raise TypeError(f"FileIO() argument 'mode' must be str, not {type(mode).__name__}")
    unknown_letters = set(mode) - set("rwaxb+")
    if unknown_letters:
        raise ValueError(f"invalid mode: {mode}")
    letters = [letter for letter in mode if letter in _MODE_FLAGS]
    if len(letters) != 1 or mode.count("+") > 1:
        raise ValueError("Must have exactly one of create/read/write/append mode and at most one plus")
    letter = letters[0]
    if "+" in mode:
        return _MODE_FLAGS[letter] | os.O_RDWR, f"{letter}b+"
    access = os.O_RDONLY if letter == "r" else os.O_WRONLY
    return _MODE_FLAGS[letter] | access, f"{letter}b"


def _descriptor_or_real_path(file: Any, flags: int, closefd: bool, opener: Any) -> int | str:
    """Open the file that the arguments of ``FileIO`` name, with the ``flags`` of ``os.open``.

    Return its descriptor, which is usually a simulated one. If the program only reads a file of the real
    machine, open nothing and return that file's real path instead.
    """
    if _is_descriptor(file):
        descriptor = _checked_descriptor(file)
    else:
        if "\0" in os.fsdecode(file):
            raise ValueError("embedded null byte")
        if not closefd:
            raise ValueError("Cannot use closefd=False with file name")
        if opener is None:
            return _open_unless_real(file, flags)
        descriptor = _call_opener(opener, file, flags)
    # The program has supplied this descriptor, so it may be a real one, which is below all simulated ones. Of
    # those, the program may write only to standard output and error.
    is_real = descriptor < FIRST_DESCRIPTOR
    if is_real and flags != os.O_RDONLY:
        descriptors.require_standard_stream("open", descriptor)
    return descriptor


def _checked_descriptor(file: Any) -> int:
    """Return an integer argument of ``FileIO`` as a descriptor, or raise the error of CPython."""
    descriptor = index(file)
    # CPython treats a number that is too large for a descriptor as a path, and fails with this error.
    if not -_C_INT_LIMIT <= descriptor < _C_INT_LIMIT:
        raise TypeError("expected str, bytes or os.PathLike object, not int")
    if descriptor < 0:
        raise ValueError("negative file descriptor")
    return descriptor


def _open_unless_real(path: Any, flags: int) -> int | str:
    """Return a new simulated descriptor for a path, or the real path of a real file that is only read."""
    # A library often reads a real file once and caches the contents, so only the first run in an interpreter
    # makes that read. If it counted as a simulated disk operation, that run would differ from its replays. So
    # the caller gets the real path, and opens it outside the simulation.
    if flags == os.O_RDONLY:
        real_path = real_path_of(path)
        if real_path is not None:
            return real_path
    return open_descriptor(path, flags | _O_CLOEXEC, mode=0o666)


def _call_opener(opener: Any, path: Any, flags: int) -> int:
    """Return the descriptor from a program's own ``opener``, which is checked as in CPython."""
    descriptor = opener(path, flags | _O_CLOEXEC)
    if not isinstance(descriptor, int):
        raise TypeError("expected integer from opener")
    if descriptor < 0:
        raise ValueError(f"opener returned {descriptor}")
    return descriptor


def adopt_subclasses() -> Callable[[], None]:
    """Make the existing subclasses of ``io.FileIO`` and the buffered classes inherit from our stand-ins.

    A subclass that a library has defined before the run would otherwise bypass the simulation.

    Returns:
        A function that gives the subclasses their original bases back.
    """
    # Each stand-in replaces its own base class.
    stand_in_by_real_class: dict[Any, type] = {
        kind.__base__: kind for kind in (FileIO, *BUFFER_CLASSES.values())
    }
    original_bases: dict[type, tuple[type, ...]] = {}
    for real_class, stand_in in stand_in_by_real_class.items():
        for subclass in real_class.__subclasses__():
            if subclass is not stand_in:
                original_bases[subclass] = subclass.__bases__
    for subclass, bases in original_bases.items():
        # The bases of a class that is written in C cannot be changed. If one of its instances opens a real
        # file, the simulator's guard refuses that.
        with suppress(TypeError):
            subclass.__bases__ = tuple(stand_in_by_real_class.get(base, base) for base in bases)

    def restore() -> None:
        for subclass, bases in original_bases.items():
            if subclass.__bases__ != bases:
                subclass.__bases__ = bases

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
    # The checks, their order and their messages are CPython's.
    if not isinstance(mode, str):
        raise TypeError(f"open() argument 'mode' must be str, not {type(mode).__name__}")
    _check_text_options(mode, text_options)
    buffering = index(buffering)
    _check_mode_letters(mode)
    is_binary = "b" in mode
    if is_binary and buffering == _LINE_BUFFERED:
        # Level 3 is the program's line, beyond this function and the replacement of ``open``.
        warnings.warn(_LINE_BUFFERING_WARNING, RuntimeWarning, stacklevel=3)

    if not _is_descriptor(file):
        file = os.fspath(file)
    # Open the raw file, and wrap it in a buffer and a text layer as the mode requires.
    raw = FileIO(file, mode.replace("t", ""), closefd, opener)
    try:
        if buffering == _UNBUFFERED:
            if not is_binary:
                raise ValueError("can't have unbuffered text I/O")
            return raw
        is_line_buffered = buffering == _LINE_BUFFERED
        uses_default_size = is_line_buffered or buffering < 0
        size = _default_buffer_size(raw._blksize) if uses_default_size else buffering
        return add_layers(raw, mode, size, line_buffering=is_line_buffered, **text_options)
    except BaseException:
        raw.close()
        raise


def _check_text_options(mode: str, options: dict[str, Any]) -> None:
    """Check the arguments ``encoding``, ``errors`` and ``newline`` of ``open``, which are given by name."""
    for name, value in options.items():
        if value is None:
            continue
        if not isinstance(value, str):
            raise TypeError(f"open() argument '{name}' must be str, not {type(value).__name__}")
        if "b" in mode:
            article = "a" if name == "newline" else "an"
            raise ValueError(f"binary mode doesn't take {article} {name} argument")


def _check_mode_letters(mode: str) -> None:
    """Raise ``ValueError`` if the mode of ``open`` has unknown, repeated or contradictory letters."""
    letters = set(mode)
    has_repeated_letter = len(letters) < len(mode)
    if not letters.issubset("rwaxbt+") or has_repeated_letter:
        raise ValueError(f"invalid mode: {mode!r}")
    if "b" in mode and "t" in mode:
        raise ValueError("can't have text and binary mode at once")
    if len(letters.intersection(_MODE_FLAGS)) > 1:
        raise ValueError("must have exactly one of create/read/write/append mode")


def _default_buffer_size(block_size: int) -> int:
    """Return the buffer size that ``open`` chooses in this version of Python.

    It matters because a kill loses the buffered data.
    """
    if sys.version_info >= (3, 14):
        return max(block_size, io.DEFAULT_BUFFER_SIZE)
    return block_size


def read_into_at(descriptor: int, buffers: Sequence[Any], offset: int, flags: int = 0) -> int:
    """Stand in for ``os.preadv``."""
    if flags:
        refuse("os.preadv", "its flags are not simulated")
    return descriptors.scatter(buffers, lambda size: begin_file_call(descriptor).read_at(size, offset))


def _begin_write_call(call: str, descriptor: int) -> OpenFile:
    """Begin the system call ``call`` on a descriptor, and return its file. Refuse a real descriptor."""
    if index(descriptor) < FIRST_DESCRIPTOR:
        descriptors.refuse_real(call, descriptor)
    return begin_file_call(descriptor)


def write_at(descriptor: int, data: Any, offset: int) -> int:
    """Stand in for ``os.pwrite``."""
    payload = bytes(memoryview(data))
    return _begin_write_call("os.pwrite", descriptor).write_at(payload, index(offset))


def write_parts_at(descriptor: int, buffers: Sequence[Any], offset: int, flags: int = 0) -> int:
    """Stand in for ``os.pwritev``."""
    if flags:
        refuse("os.pwritev", "its flags are not simulated")
    return write_at(descriptor, b"".join(buffers), offset)


def allocate(descriptor: int, offset: int, length: int) -> None:
    """Stand in for ``os.posix_fallocate``."""
    _begin_write_call("os.posix_fallocate", descriptor).allocate(offset, length)


def advise(descriptor: int, offset: int, length: int, advice: int) -> None:
    """Stand in for ``os.posix_fadvise``. Linux is free to ignore the advice."""
    begin_file_call(descriptor)  # raises unless it is an open file
    if length < 0 or not 0 <= advice <= _ADVICE_MAX:
        raise os_error(errno.EINVAL)


def open_code(path: str) -> Any:
    """Stand in for ``io.open_code``."""
    if not isinstance(path, str):
        raise TypeError(f"open_code() argument 'path' must be str, not {type(path).__name__}")
    return open_file(path, "rb")
