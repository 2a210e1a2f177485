"""Let Tercet's client, whose modules all processes share, find only its own process's classes and loggers."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakSet

from tercet.core.errors import Rejected
from tercet.net.statemachine.errors import error_classes as _real_error_classes

from ...engine.escape_guard import is_guarded_thread
from ...world.host import ProcessDied
from ..kernel import current_kernel
from .library_state import own_copy

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: It includes those of earlier runs, which remain subclasses until they are collected.
_ERROR_CLASSES_OF_COMMANDS: Final[WeakSet[type]] = WeakSet()


def record_error_class(error_class: type[Rejected], /, **options: Any) -> None:
    """Record which process defines a subclass of ``Rejected``. Python calls this for each new one."""
    super(Rejected, error_class).__init_subclass__(**options)
    if not is_guarded_thread():
        return
    if current_kernel().is_in_command():
        _ERROR_CLASSES_OF_COMMANDS.add(error_class)
    with suppress(ProcessDied):  # raised if the caller belongs to no process
        own_copy(Rejected, list).append(error_class)


def error_classes() -> list[type[Rejected]]:
    """Stand in for the client's ``error_classes``, which would include those of all other processes."""
    if current_kernel().is_in_command():
        classes = list(filter(_is_imported, _real_error_classes()))
    else:
        classes = [kind for kind in _real_error_classes() if kind not in _ERROR_CLASSES_OF_COMMANDS]
    # The process's own classes come last, and so take precedence: each host of a function has its own copy of
    # a class that the function defines.
    with suppress(ProcessDied):
        classes += own_copy(Rejected, list)
    return classes


def _is_imported(kind: type) -> bool:
    value: object = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        value = getattr(value, "__dict__", {}).get(name)  # a module's ``__getattr__`` must not run
    return value is kind


class _ProcessLogger:
    """Forwards to the logger ``name`` of a command's own ``logging``, or else to that of the test."""

    def __init__(self, name: str) -> None:
        self._shared = logging.getLogger(name)

    def __getattr__(self, attribute: str) -> Any:
        logger = self._shared
        get_logger = getattr(sys.modules.get("logging"), "getLogger", logging.getLogger)
        if get_logger is not logging.getLogger:
            with suppress(ProcessDied):
                logger = own_copy(self, lambda: get_logger(self._shared.name))
        return getattr(logger, attribute)


def logger_variable(name: str) -> ContextVar[Any]:
    """Return the stand-in for a ``LOGGER`` of the client, whose records a command's handlers would miss."""
    logger = _ProcessLogger(name)
    return ContextVar(name, default=logger)
