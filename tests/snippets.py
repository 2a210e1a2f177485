"""Run Python snippets from docstrings and guides in a simulated cluster with a client ``db``."""

from __future__ import annotations

import ast
import inspect
from typing import Any

import trio

import tercet

__all__ = ["run_snippet"]


def run_snippet(name: str, text: str) -> None:
    """Run a snippet with a client ``db`` if it uses ``await``; otherwise run it and the tests it defines."""
    code = compile(text, name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    names: dict[str, Any] = {"tercet": tercet, "trio": trio}
    if not code.co_flags & inspect.CO_COROUTINE:
        exec(code, names)
        for test in [value for key, value in names.items() if key.startswith("test_")]:
            test()
        return

    async def program(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await eval(code, names | {"db": db})

    tercet.SimulatedWorld(1, members=1).run(program)
