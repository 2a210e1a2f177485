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

from tercet.core.statemachine.purity_lint import refuse_outside

ANSWER, WAIT = "the result would differ between members", "it would block every member"
DEEP = "the available stack depth differs between members"


@pytest.mark.parametrize(("function", "name", "why"), [
    (lambda self: time.time(), "time.time", ANSWER),
    (lambda self: [datetime.datetime.now() for _ in self], "datetime.datetime.now", ANSWER),
    (lambda self: choice(self), "random.choice", ANSWER),
    (lambda self: os.environ["HOME"], "os.environ", ANSWER),
    (lambda self: hash(self), "hash", ANSWER),
    (lambda self: sys.getrecursionlimit(), "sys.getrecursionlimit", DEEP),
    (lambda self: isinstance(self, RecursionError), "RecursionError", DEEP),
    (lambda self: open(self), "open", WAIT),  # noqa: SIM115
    (lambda self: time.sleep(1), "time.sleep", WAIT),
    (lambda self: trio.run(self), "trio.run", WAIT),
])  # fmt: skip
def test_forbidden_call_is_reported(function: Callable[..., object], name: str, why: str) -> None:
    with pytest.raises(TypeError, match=rf"uses {name} \(test_purity_lint.py, line \d+\): {why}"):
        refuse_outside(function)


def test_deterministic_lookalikes_are_allowed() -> None:
    refuse_outside(lambda self, id: (random.Random(id), os.path.join("a"), datetime.datetime(2020, 1, id)))
