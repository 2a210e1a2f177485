"""Do the real work of an import only once: finding a module, compiling it, and loading its shared library.

The cache also keeps the hashes of passwords, which are slow by design. Nothing here has a simulated effect,
so a run does not depend on what is in the cache.

``harness()`` lets its body use the real disk during a run. Each run may happen in a forked process, whose
cache is lost when it ends. So the cache also records its new entries in ``added``, and the parent repeats
that work with ``preload`` before it forks again.
"""

from __future__ import annotations

import importlib
import os
import re
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.metadata import PathDistribution
from importlib.util import spec_from_file_location
from types import CodeType
from typing import Any, Final, NamedTuple

from ...engine.escape_guard import harness
from ...engine.origins import part_of_importlib
from .libraries import CopyFailed, LibraryCopy, LibraryLoader

_PATTERNS_MAX: Final = 20_000
_DERIVED_KEYS_MAX: Final = 1000

_real_find_spec = PathFinder.find_spec
_real_read_metadata = PathDistribution.read_text
_real_get_code = SourceFileLoader.get_code
_real_compile_pattern = vars(re)["_compiler"].compile

#: The name of a module, and the directories in which to look for it.
_ModuleQuery = tuple[str, tuple[str, ...]]
#: The directory with the metadata of an installed package, and the name of a file in it.
_MetadataFile = tuple[str, str]


class _Location(NamedTuple):
    """Where a module's source file is."""

    file: str
    package_directories: tuple[str, ...] | None  # None if it is no package


class WarmUp(NamedTuple):
    """What a run has added to its cache. It can be pickled, and ``ImportCache.preload`` repeats the work."""

    locations: dict[_ModuleQuery, _Location | None]
    sources: dict[str, str]  # the name of the module in each file
    metadata: dict[_MetadataFile, str | None]
    patterns: list[tuple[Any, int]]  # regular expressions with their flags
    derived_keys: dict[Hashable, bytes]
    shared_modules: list[str]
    libraries: list[LibraryCopy]  # all that the run has used


def _empty_warm_up() -> WarmUp:
    return WarmUp(
        locations={},
        sources={},
        metadata={},
        patterns=[],
        derived_keys={},
        shared_modules=[],
        libraries=[],
    )


class ImportCache:
    """The cache of one run, or of all runs that are forked from one interpreter."""

    def __init__(self) -> None:
        """Start empty. Imports and ``preload`` fill the cache."""
        #: For each module name and search path, where the module was found. None: it does not exist.
        self._locations: dict[_ModuleQuery, _Location | None] = {}
        #: The compiled code of each source file, by its path.
        self._code: dict[str, CodeType | None] = {}
        #: The text of each metadata file of an installed package, such as ``entry_points.txt``, or None if it
        #: does not exist. A search for plugins reads hundreds of them.
        self._metadata: dict[_MetadataFile, str | None] = {}
        #: Compiled regular expressions. The cache of ``re`` is too small for several applications.
        self._patterns: dict[tuple[Any, int], re.Pattern[Any]] = {}
        #: The results of ``derive_key``, by the name of the function and its arguments.
        self._derived_keys: dict[Hashable, bytes] = {}
        #: Has the copies of extension modules and bundled libraries, including those from ``preload``.
        self.libraries = LibraryLoader()
        #: What has been added since the last ``preload``.
        self.added = _empty_warm_up()

    def find_spec(self, name: str, path: Sequence[str]) -> ModuleSpec | None:
        """Return what ``PathFinder`` finds for a module in these absolute directories, or None.

        The cache remembers where a source file is, and that a module is missing. For other kinds of module,
        such as extension modules, each call searches the real disk.
        """
        query = name, tuple(path)
        if query not in self._locations:
            with harness():
                spec = _real_find_spec(name, list(path))
            is_cacheable = spec is None or type(spec.loader) is SourceFileLoader
            if not is_cacheable:
                return spec
            self._locations[query] = None if spec is None else _location_of(spec)
            self.added.locations[query] = self._locations[query]  # so that later runs start with this entry
        location = self._locations[query]
        if location is None:
            return None
        # The import system changes a spec, and a package may change its path, so each caller gets new ones.
        return _new_spec(name, location)

    @part_of_importlib
    def get_code(self, loader: SourceFileLoader, name: str) -> CodeType | None:
        """Stand in for ``SourceFileLoader.get_code``, and cache the compiled code of each file."""
        if loader.path not in self._code:
            with harness():  # allows access to real files
                self._code[loader.path] = _real_get_code(loader, name)
            # The fork server will load these files too, so that later runs find them in the cache.
            self.added.sources[loader.path] = name
        return self._code[loader.path]

    def read_metadata(self, distribution: Any, name: str) -> str | None:
        """Return the text of the metadata file ``name`` of an installed package, or None if it is missing."""
        file = str(distribution._path), str(name)
        if file not in self._metadata:
            with harness():  # read from the real disk
                self._metadata[file] = _real_read_metadata(distribution, name)
            # If this run is a fork, its parent copies the new entries in ``added`` to its cache for later
            # runs.
            self.added.metadata[file] = self._metadata[file]
        return self._metadata[file]

    def compile_pattern(self, pattern: Any, flags: int = 0) -> re.Pattern[Any]:
        """Stand in for the compiler behind ``re.compile``, and cache its results.

        ``re`` calls this only for a pattern that is missing from its own, much smaller cache.
        """
        is_usable_as_key = type(pattern) in (str, bytes)  # a subclass may not hash and compare by its text
        is_cache_full = len(self._patterns) >= _PATTERNS_MAX
        if not is_usable_as_key or is_cache_full:
            return _real_compile_pattern(pattern, flags)  # type: ignore[no-any-return]
        key = pattern, int(flags)
        if key not in self._patterns:
            self._patterns[key] = _real_compile_pattern(pattern, flags)
            self.added.patterns.append(key)  # so that ``preload`` can compile it in advance for later runs
        return self._patterns[key]

    def derive_key(self, function: Callable[..., bytes], /, *args: Any, **options: Any) -> bytes:
        """Call a key derivation function such as ``hashlib.scrypt``, or return its cached result.

        These functions are slow by design, and each run would compute the same password hashes again.
        """
        values = (*args, *options.values())
        is_immutable = all(type(value) in (str, bytes, int, type(None)) for value in values)
        # An argument such as a ``bytearray`` cannot be part of a key of the cache.
        if not is_immutable:
            return function(*args, **options)
        cache_key = function.__name__, args, tuple(options.items())
        if cache_key in self._derived_keys:
            return self._derived_keys[cache_key]
        derived_key = function(*args, **options)
        if len(self._derived_keys) < _DERIVED_KEYS_MAX:
            self._derived_keys[cache_key] = derived_key
            self.added.derived_keys[cache_key] = derived_key  # the fork server passes these to later runs
        return derived_key

    def load_library(self, copy: LibraryCopy) -> str:
        """Return the path of a loaded copy of a library. The errors are those of ``LibraryLoader.load``."""
        with harness():
            path = self.libraries.load(copy)
        self.added.libraries.append(copy)  # so that ``preload`` loads it in advance for later runs
        return path

    def preload(self, warm_up: WarmUp, first_run_at: float) -> None:
        """Fill this cache with what a run in a forked process has added to its own copy of it.

        That copy is lost with its process. So the parent calls this between two runs, and repeats the work
        once for all the runs that it forks later.

        Args:
            first_run_at: The Unix time of the first run. A file that has changed since then is not cached.
        """
        self._locations |= warm_up.locations
        self._metadata |= warm_up.metadata
        self._derived_keys |= warm_up.derived_keys
        self._compile_unchanged_sources(warm_up.sources, first_run_at)
        for pattern, flags in warm_up.patterns:
            self.compile_pattern(pattern, flags)
        # These are the modules that all commands share, such as those of the standard library.
        for name in warm_up.shared_modules:
            with suppress(Exception):  # the runs will import it themselves
                importlib.import_module(name)
        for copy in warm_up.libraries:
            with suppress(OSError, CopyFailed):  # a fixture of the run has created the file, and removed it
                self.libraries.load(copy)
        # The calls above have recorded their results as new. The next run must report only its own.
        self.added = _empty_warm_up()

    def _compile_unchanged_sources(self, modules_by_file: dict[str, str], first_run_at: float) -> None:
        """Cache the code of those source files that have not changed since the Unix time ``first_run_at``."""
        for file, name in modules_by_file.items():
            with suppress(OSError, SyntaxError):  # the file was changed or removed after the run
                # A fixture writes its files again for each run, and their contents may differ.
                is_older_than_runs = os.stat(file).st_ctime < first_run_at
                if is_older_than_runs:
                    self.get_code(SourceFileLoader(name, file), name)


def _location_of(spec: ModuleSpec) -> _Location:
    """Return the source file and the package directories of a module that has been found."""
    assert spec.origin is not None
    directories = spec.submodule_search_locations
    return _Location(spec.origin, None if directories is None else tuple(directories))


def _new_spec(name: str, location: _Location) -> ModuleSpec | None:
    """Return a new spec for the module ``name``, whose source file is at ``location``."""
    directories = location.package_directories
    return spec_from_file_location(
        name,
        location.file,
        loader=SourceFileLoader(name, location.file),
        submodule_search_locations=None if directories is None else list(directories),
    )
