"""Run Python snippets from docstrings and guides in a simulated cluster with a client ``db``."""

from __future__ import annotations

import ast
import inspect
import os
from typing import Any
from unittest.mock import patch

import trio

import tercet

__all__ = ["run_snippet"]


def run_snippet(name: str, text: str) -> None:
    """Run a snippet with a client ``db`` if it uses ``await``; otherwise run it and the tests it defines.

    The synchronous client cannot be simulated, so its snippets get a real member.
    """
    code = compile(text, name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    names: dict[str, Any] = {"tercet": tercet, "trio": trio}
    if "connect_sync" in text:
        with tercet.LocalCluster(1) as cluster, patch.dict(os.environ, ETCDCTL_ENDPOINTS=cluster.endpoints):
            exec(code, names)
        return
    if not code.co_flags & inspect.CO_COROUTINE:
        exec(code, names)
        for test in [value for key, value in names.items() if key.startswith("test_")]:
            test()
        return

    async def program(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await eval(code, names | {"db": db})

    tercet.SimulatedWorld(1, members=1).run(program)
