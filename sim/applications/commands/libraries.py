"""Give each command its own copies of extension modules, and of the libraries that their packages bundle.

C code keeps its state in static variables, and the dynamic linker loads a file only once. So each process
loads copies of the files. The linker also finds a loaded library by its name. The copy of a bundled library
therefore gets a new name, its *alias*, which replaces the old one in the copies that need it.

A library is *bundled* if it is below a directory of ``sys.path``. The other libraries belong to the system,
and are shared. Everything here uses the real disk, so call it inside ``harness()`` during a run.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import shutil
import string
import sys
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from typing import Final, NamedTuple

from ...host_os.native_threads import original_library_names
from .elf import LinkInfo, make_independent, read_link_info

_COPY_BUFFER_BYTES: Final = 1 << 24
_TEMPORARY_DIRECTORY: Final = os.environ.get("TMPDIR") or "/tmp"
#: The simulator finds libpq by these names, and gives each process its own connections.
_LIBPQ_PREFIXES: Final = ("libpq.", "libpq-")
_STANDARD_EXTENSIONS_DIRECTORY: Final = "lib-dynload"
_ALIAS_PREFIX_LENGTH: Final = 4

#: An alias is as long as the old name, and starts with one of these. The real process uses each only once.
_alias_prefixes = map(
    "".join, itertools.product(string.digits + string.ascii_uppercase, repeat=_ALIAS_PREFIX_LENGTH)
)


class CopyFailed(Exception):
    """A library can be loaded, but its copy cannot. The message has the reason."""


class LibraryCopy(NamedTuple):
    """Identifies a copy of a library. It is the same in all forked runs, and can be pickled."""

    file: str  # the absolute path of the original
    name: str | None  # by which other libraries need the original; None for most extension modules
    needed: tuple[LibraryCopy, ...]  # the copies to which it is linked
    number: int  # distinguishes the copies whose other fields are equal, from 1


class _Original(NamedTuple):
    """A library on the real disk."""

    file: str
    info: LinkInfo


class LibraryLoader:
    """Loads copies of libraries into the real process. They can never be unloaded."""

    def __init__(self) -> None:
        #: The path under which each copy has been loaded. Its last part is the alias, if there is one.
        self._paths: dict[LibraryCopy, str] = {}
        #: How many copies of each kind processes have taken. The keys have the number 0.
        self._taken_counts: Counter[LibraryCopy] = Counter()

    def take(self, file: str, name: str | None, needed: tuple[LibraryCopy, ...]) -> LibraryCopy:
        """Return a copy that no process has used. The fork server may already have loaded it."""
        kind = LibraryCopy(file, name, needed, number=0)
        self._taken_counts[kind] += 1
        return kind._replace(number=self._taken_counts[kind])

    def load(self, copy: LibraryCopy) -> str:
        """Load a copy and those that it needs, unless that has happened before, and return its path.

        The files are deleted immediately. Loading the returned path still works, because the linker knows
        the name of a loaded library.

        Raises:
            OSError: The original cannot be loaded.
            CopyFailed: The copy cannot be written or loaded.
        """
        if copy in self._paths:
            return self._paths[copy]
        mode = sys.getdlopenflags()
        # Load the original first. That also loads the libraries which it needs and which are not copied. The
        # copy is in another directory, so it could not find them through a relative search path.
        ctypes.CDLL(copy.file, mode)
        # ``tempfile`` takes its names from the run's seeded generator. Taking one only for a copy that is not
        # loaded yet would change the names that programs get later.
        directory = os.path.join(_TEMPORARY_DIRECTORY, f"tercet-{os.urandom(8).hex()}")
        paths = dict(self._paths)  # a failure must leave ``_paths`` unchanged
        try:
            os.mkdir(directory, 0o700)
            _write_with_dependencies(copy, directory, paths)
            ctypes.CDLL(paths[copy], mode)
            # The linker knows the dependencies under paths such as "numpy/../numpy.libs". Open each under its
            # entry in ``paths`` too, so that this path still works once the file is deleted.
            for dependency in paths.keys() - self._paths.keys():
                ctypes.CDLL(paths[dependency], mode)
        except OSError as error:
            raise CopyFailed(str(error).rpartition(": ")[2]) from error
        finally:
            shutil.rmtree(directory, ignore_errors=True)
        self._paths = paths
        return paths[copy]


def _write_with_dependencies(copy: LibraryCopy, directory: str, paths: dict[LibraryCopy, str]) -> None:
    """Write the files of a copy and of all that it needs, unless they are in ``paths``, and add them there.

    They have the same directories below ``directory`` as the originals have below the root, so that the
    linker finds them through their relative search paths.
    """
    if copy in paths:
        return
    for dependency in copy.needed:
        _write_with_dependencies(dependency, directory, paths)
    parent, file_name = os.path.split(copy.file)
    if copy.name is not None:  # other libraries request it by name, so the file is named by its alias
        file_name = next(_alias_prefixes) + copy.name[_ALIAS_PREFIX_LENGTH:]
    paths[copy] = os.path.join(directory + parent, file_name)
    original_library_names[file_name] = os.path.basename(copy.file)
    aliases = {
        library.name: os.path.basename(paths[library])
        for library in (copy, *copy.needed)
        if library.name is not None
    }
    os.makedirs(directory + parent, exist_ok=True)
    with open(copy.file, "rb") as source, open(paths[copy], "x+b") as target:
        shutil.copyfileobj(source, target, _COPY_BUFFER_BYTES)
        make_independent(target, aliases)


class ProcessLibraries:
    """Chooses the copies of one process, as the dynamic linker would choose the originals.

    Args:
        shared_packages: Has the names of the packages whose libraries must not be copied.
    """

    def __init__(self, loader: LibraryLoader, shared_packages: Container[str]) -> None:
        """Start without copies, and with an empty ``python_path``."""
        self._loader = loader
        self._shared_packages = shared_packages
        #: The directories of the process's ``sys.path``, as absolute paths.
        self.python_path: Sequence[str] = ()
        #: The names of the bundled libraries that it has to share with other processes.
        self.uncopied: set[str] = set()
        #: Its copies, by the real path of the original.
        self._copies_by_real_path: dict[str, LibraryCopy] = {}
        #: Its copies, by the name of the original.
        self._copies_by_name: dict[str, LibraryCopy] = {}

    def copy_of_extension(self, path: str) -> LibraryCopy:
        """Return the copy of the extension module at an absolute path. Raise ``OSError`` if it is missing."""
        directory, file_name = os.path.split(path)
        return self._copy_of(os.path.join(os.path.realpath(directory), file_name), name=None, dependents=())

    def copy_of_library(self, path_or_name: str) -> LibraryCopy | None:
        """Return the copy of a library that the program loads itself, or None if it must use the original."""
        if not os.path.isabs(path_or_name):
            return self._copies_by_name.get(path_or_name)
        if os.path.isfile(path_or_name) and self._can_copy(path_or_name):
            return self.copy_of_extension(path_or_name)
        return None

    def _copy_of(self, file: str, name: str | None, dependents: tuple[_Original, ...]) -> LibraryCopy:
        """Return the process's copy of ``file``, and take one if it has none.

        Args:
            name: The name by which another library needs it, or None if the program loads it by its path.
            dependents: The chain of libraries that has led here, starting with the one that needs it.
        """
        copy = self._copies_by_real_path.get(os.path.realpath(file))
        # An alias replaces only the name that the copy has. So a library that needs the same file under
        # another name cannot be linked to this copy, and gets a further one.
        if copy is not None and name in (None, copy.name):
            return copy
        info = read_link_info(file)
        name = name or info.soname
        if name is not None and not _can_have_alias(name):
            name = None
        needed = tuple(self._copies_needed_by(_Original(file, info), dependents))
        copy = self._loader.take(file, name, needed)
        self._copies_by_real_path[os.path.realpath(file)] = copy
        if name is not None:
            self._copies_by_name.setdefault(name, copy)
        return copy

    def _copies_needed_by(
        self, library: _Original, dependents: tuple[_Original, ...]
    ) -> Iterator[LibraryCopy]:
        """Yield the copies of the bundled libraries that ``library`` needs.

        A needed library is omitted if it cannot have an alias, is not on a relative search path, closes a
        cycle, or must not be copied. The process then uses the original.

        Args:
            dependents: The chain of libraries that has led to ``library``.
        """
        chain = (library, *dependents)
        for name in filter(_can_have_alias, library.info.needed):
            if name in self._copies_by_name:
                yield self._copies_by_name[name]
                continue
            file = _find_on_search_paths(name, chain)
            is_cycle = any(file == dependent.file for dependent in chain)
            if file is not None and not is_cycle and self._can_copy(file):
                yield self._copy_of(file, name, dependents=chain)

    def _can_copy(self, file: str) -> bool:
        """Return whether each process gets its own copy of a library that is not an extension module."""
        file_name = os.path.basename(file)
        package = self.package_of(file)
        is_system_library = package is None
        if is_system_library or package in self._shared_packages or file_name.startswith(_LIBPQ_PREFIXES):
            return False
        if read_link_info(file).has_static_tls:  # such as libgomp, of which only a few copies could be loaded
            self.uncopied.add(file_name)
            return False
        return True

    def package_of(self, file: str) -> str | None:
        """Return the top-level package that bundles a library, or None for a library of the system.

        The result is "" for a file that is directly in a directory of ``sys.path``.
        """
        directory = _real_path_with_slash(os.path.dirname(file))
        if _STANDARD_EXTENSIONS_DIRECTORY in directory:  # it is on ``sys.path``, but belongs to Python
            return None
        root = self._innermost_path_entry_above(directory)
        if root is None:
            return None
        top_directory, _, _ = directory.removeprefix(root).partition("/")
        return top_directory.removesuffix(".libs")  # auditwheel puts the libraries of numpy in "numpy.libs"

    def _innermost_path_entry_above(self, directory: str) -> str | None:
        """Return the longest entry of ``python_path`` that contains ``directory``. Both end with a slash."""
        installation = _real_path_with_slash(sys.base_prefix)
        roots = []
        for root in map(_real_path_with_slash, self.python_path):
            # An entry such as the working directory "/" also contains the libraries of the system.
            contains_system = installation.startswith(root)
            if directory.startswith(root) and not contains_system:
                roots.append(root)
        return max(roots, key=len, default=None)


def _real_path_with_slash(directory: str) -> str:
    """Resolve symbolic links and append a slash, so that "/a" is no prefix of its sibling "/ab"."""
    return os.path.join(os.path.realpath(directory), "")


def _can_have_alias(name: str) -> bool:
    """Return whether a library's name is a plain file name whose start an alias can overwrite."""
    return "/" not in name and name.isascii() and len(name) >= _ALIAS_PREFIX_LENGTH


def _find_on_search_paths(name: str, chain: tuple[_Original, ...]) -> str | None:
    """Return the file ``name`` from the relative search paths of a library and its dependents, or None."""
    for library in chain:
        for directory in library.info.relative_search_path:
            file = os.path.join(directory, name)
            if os.path.isfile(file):
                return file
    return None
