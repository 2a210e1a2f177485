"""A small cache of the results of pure functions, for an owner that is not a module."""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import lru_cache
from typing import Final, Protocol, TypeVar, TypeVarTuple, cast

_RESULTS_MAX: Final = 64

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


class Cached(Protocol):
    """Returns ``function(*arguments)``, which may be an earlier result. Any thread may call it."""

    def __call__(self, function: Callable[[*Arguments], Result], /, *arguments: *Arguments) -> Result: ...


def new_cache() -> Cached:
    return cast("Cached", lru_cache(_RESULTS_MAX)(operator.call))
