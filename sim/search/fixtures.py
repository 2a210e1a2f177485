"""Give each run of a simulated test its own function-scoped fixtures, as if it were a test of its own.

pytest has no public way to set a fixture up again. This module is the only one that uses its internals.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from ..host_os import patches

__tracebackhide__ = True  # pytest shows only the test's frames

__all__ = ["Fixtures"]


class Fixtures:
    """The function-scoped fixtures of one pytest item."""

    def __init__(self, item: Any) -> None:
        self._item = item  # a ``pytest.Function``
        self._active: list[tuple[Any, Any]] = []  # each definition and its request, in the order of setup
        self._tmp_path_definition: Any = None  # None unless the item uses pytest's own ``tmp_path``
        self._has_run_used_values = False

    def add(self, definition: Any, request: Any) -> None:
        """Note that pytest sets up a function-scoped fixture for the item.

        Args:
            definition: pytest's ``FixtureDef``.
            request: The ``SubRequest`` with which pytest sets it up, and which its teardown needs.
        """
        # ``tmp_path`` is emptied between runs instead of being set up again. A new one would have another
        # name, which could make two runs with the same seed and faults differ.
        if definition.argname == "tmp_path" and definition.func.__module__ == "_pytest.tmpdir":
            self._tmp_path_definition = definition
        else:
            self._active.append((definition, request))

    def for_next_run(self) -> dict[str, Any]:
        """Return the item's fixtures and parameters by name. After the first call, set them up anew first.

        The errors of fixtures propagate.
        """
        if self._has_run_used_values:
            self._renew()
        self._has_run_used_values = True
        values: dict[str, Any] = self._item.funcargs
        return values

    def _renew(self) -> None:
        """Tear the fixtures down, empty ``tmp_path``, and let pytest set them up again."""
        if self._active:
            self._tear_down()
            # During a run, the simulator replaces functions such as ``time.time``. If the test used
            # ``monkeypatch`` on one, that fixture has saved the simulator's replacement as the original, and
            # its teardown has just installed it again. Restore the real function.
            patches.remove_leftovers()
        if self._tmp_path_definition is not None:
            directory = self._tmp_path_definition.cached_result[0]  # the fixture's value
            _empty_directory(directory)
        request = self._item._request
        # This sets up all fixtures that are missing. The plugin calls ``add`` for each of them.
        request._fillfixtures()
        # A new ``caplog`` still has the previous run's records, because pytest keeps them with the item.
        if "caplog" in request._fixture_defs:
            request.getfixturevalue("caplog").clear()

    def _tear_down(self) -> None:
        """Tear the fixtures down in reverse order, and make pytest forget that it has set them up."""
        while self._active:
            definition, request = self._active.pop()
            # pytest skips the setup of a fixture that is in either of these dictionaries.
            self._item._request._fixture_defs.pop(definition.argname, None)
            self._item.funcargs.pop(definition.argname, None)
            # Run the fixture's teardown, and drop its cached value.
            definition.finish(request)


def _empty_directory(directory: Path) -> None:
    """Delete everything in a directory, without following symbolic links."""
    for path in list(directory.iterdir()):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
