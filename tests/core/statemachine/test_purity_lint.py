"""The purity lint reports forbidden calls with their line and a remedy."""

from __future__ import annotations

import datetime
import os
import random
import sys
import time
from collections.abc import Callable
from random import choice

import pytest
import trio

from tercet.core.statemachine.purity_lint import reject_impure_calls

NONDETERMINISTIC, BLOCKING = "the result would differ between members", "it would block every member"
STACK_DEPENDENT = "the available stack depth differs between members"


@pytest.mark.parametrize(("function", "name", "why"), [
    (lambda self: time.time(), "time.time", NONDETERMINISTIC),
    (lambda self: [datetime.datetime.now() for _ in self], "datetime.datetime.now", NONDETERMINISTIC),
    (lambda self: choice(self), "random.choice", NONDETERMINISTIC),
    (lambda self: os.environ["HOME"], "os.environ", NONDETERMINISTIC),
    (lambda self: hash(self), "hash", NONDETERMINISTIC),
    (lambda self: sys.getrecursionlimit(), "sys.getrecursionlimit", STACK_DEPENDENT),
    (lambda self: isinstance(self, RecursionError), "RecursionError", STACK_DEPENDENT),
    (lambda self: open(self), "open", BLOCKING),  # noqa: SIM115
    (lambda self: time.sleep(1), "time.sleep", BLOCKING),
    (lambda self: trio.run(self), "trio.run", BLOCKING),
])  # fmt: skip
def test_forbidden_call_is_reported(function: Callable[..., object], name: str, why: str) -> None:
    with pytest.raises(TypeError, match=rf"uses {name} \(test_purity_lint.py, line \d+\): {why}"):
        reject_impure_calls(function)


def test_deterministic_lookalikes_are_allowed() -> None:
    reject_impure_calls(
        lambda self, id: (random.Random(id), os.path.join("a"), datetime.datetime(2020, 1, id))
    )
