"""Helpers for testing incremental computations."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from typing import Any

from tercet.core.mvcc.incremental import Steps, finish
from tercet.core.rpc_errors import RpcError


def error_of(steps: Steps[Any]) -> RpcError | None:
    """Run all steps and return the error that they raise, if any."""
    try:
        finish(steps)
    except RpcError as error:
        return error
    return None


def calls_per_step(steps: Steps[Any]) -> list[int]:
    """Run all steps and count the function calls of each: a measure of work that does not depend on load."""
    counts = [0]

    def count(frame: object, event: str, argument: object) -> None:
        counts[-1] += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        for _ in steps:
            counts.append(0)
    finally:
        sys.setprofile(before)
    return counts


def work_of(operation: Callable[[], object]) -> int:
    """Return the number of lines of Python that an operation runs."""
    lines = 0

    def count(*_: object) -> Any:
        nonlocal lines
        lines += 1
        return count

    was_collecting = gc.isenabled()
    gc.disable()  # a collection runs callbacks and finalizers, whose lines would count
    previous = sys.gettrace()
    sys.settrace(count)
    try:
        operation()
    finally:
        sys.settrace(previous)
        if was_collecting:
            gc.enable()
    return lines
