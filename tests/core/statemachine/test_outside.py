"""What a method must not call is named when the class is read, with the line and what to do instead."""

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

ANSWER, WAIT = "every member would get another answer", "every member would wait for it"
DEEP = "Python counts levels otherwise on every member"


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
def test_what_may_not_be_called_is_named(function: Callable[..., object], name: str, why: str) -> None:
    with pytest.raises(TypeError, match=rf"uses {name} \(test_outside.py, line \d+\): {why}"):
        refuse_outside(function)


def test_what_only_sounds_like_it_is_fine() -> None:
    refuse_outside(lambda self, id: (random.Random(id), os.path.join("a"), datetime.datetime(2020, 1, id)))
