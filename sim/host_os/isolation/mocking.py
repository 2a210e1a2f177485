"""Keep what ``monkeypatch`` and ``unittest.mock`` replace apart from what a run replaces.

Both tools save the old value of an attribute, and put it back later. In a run, the old value may be a
stand-in, which must not come back after the run. So the run undoes these changes itself, before it removes
its stand-ins. A test double from before the run takes precedence over the stand-in instead.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FunctionType
from typing import Any, Final, NamedTuple
from unittest import mock

from ..kernel import current_kernel

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["change_directory", "is_test_double", "recorded", "start_patch", "undo", "undone_afterwards"]

_STANDARD_LIBRARY: Final = (sysconfig.get_path("stdlib"), "<frozen ")


class _Change(NamedTuple):
    """One call of a ``MonkeyPatch``, or one started patch of ``mock``."""

    tool: object
    undo: Callable[[], object]
    ends_with_process: bool = False  # so the end of the run has nothing to undo


class _Changes(list[_Change]):
    """The changes of a run that have not been undone, oldest first."""


def _changes() -> _Changes:
    return current_kernel().singleton(_Changes)


def is_test_double(value: object, owner: str) -> bool:
    """Return whether an attribute of the package ``owner`` is a mock, or a function from the user's code."""
    if isinstance(value, partial):
        return True
    value = getattr(value, "__func__", value)
    if not isinstance(value, FunctionType):
        return isinstance(value, mock.NonCallableMock)
    file = value.__code__.co_filename
    package = str(value.__globals__.get("__name__")).partition(".")[0]
    if package in ("tercet", owner) or "site-packages" in file or "dist-packages" in file:
        return False
    return not (package in sys.stdlib_module_names and file.startswith(_STANDARD_LIBRARY))


def recorded(method: str) -> Callable[..., None]:
    """Return the stand-in for a method of ``MonkeyPatch``. It lets a new instance make the change."""

    def stand_in(monkeypatch: Any, /, *args: Any, **options: Any) -> None:
        kind = sys.modules["_pytest.monkeypatch"].MonkeyPatch
        single = kind()
        _changes().append(_Change(monkeypatch, partial(kind.undo.__wrapped__, single)))
        getattr(kind, method).__wrapped__(single, *args, **options)

    return stand_in


def change_directory(monkeypatch: object, path: Any) -> None:
    """Stand in for ``MonkeyPatch.chdir``, which changes the directory of the calling process."""
    previous = os.getcwd()
    os.chdir(path)
    _changes().append(_Change(monkeypatch, partial(os.chdir, previous), ends_with_process=True))


def undo(monkeypatch: object) -> None:
    """Stand in for ``MonkeyPatch.undo``. Changes from before the run stay."""
    changes = _changes()
    own = [change for change in changes if change.tool is monkeypatch]
    changes[:] = [change for change in changes if change.tool is not monkeypatch]
    for change in reversed(own):
        change.undo()


def start_patch(patch: Any) -> Any:
    """Stand in for ``start`` of ``mock.patch`` and ``mock.patch.dict``. A second ``stop`` does nothing."""
    result = type(patch).start.__wrapped__(patch)
    _changes().append(_Change(patch, patch.stop))
    return result


@contextmanager
def undone_afterwards() -> Iterator[None]:
    """Undo the changes that the run in the body has left, newest first."""
    changes = _changes()
    try:
        yield
    finally:
        while changes:
            change = changes.pop()
            if not change.ends_with_process:
                change.undo()
