"""A program that requires uvloop runs on asyncio's loop, as the summary reports."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
import uvloop
from uvloop import Loop

import tercet

SUMMARY = "uvloop (asyncio's loop ran in its place)"
PROGRAM = """
import asyncio, uvloop
async def main():
    child = await asyncio.create_subprocess_exec("python", "-c", "import time; time.sleep(5); exit(3)")
    print(await child.wait())
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    "start",
    [
        "uvloop.run(main())",
        "uvloop.install(); asyncio.run(main())",
        "asyncio.set_event_loop_policy(uvloop.EventLoopPolicy()); asyncio.run(main())",
        "uvloop.new_event_loop().run_until_complete(main())",
        "import uvicorn; server = uvicorn.Server(uvicorn.Config('', loop='uvloop'));"
        " server.serve = lambda sockets: main(); server.run()",
    ],
    ids=["run", "install", "policy", "new_event_loop", "uvicorn"],
)
def test_command_runs_on_the_loop_of_asyncio(start: str, capsys: pytest.CaptureFixture[str]) -> None:
    @tercet.simulate(faults="none", seeds=0)
    async def test(world: tercet.SimulatedWorld) -> None:
        assert await world.host("app").run(["python", "-c", PROGRAM + start]) == "3\n"

    test()
    assert SUMMARY in capsys.readouterr().err


@pytest.mark.filterwarnings("ignore::DeprecationWarning:uvloop")  # its ``install`` is deprecated
def test_copy_of_the_test_is_replaced_only_during_a_run(capsys: pytest.CaptureFixture[str]) -> None:
    @tercet.simulate(faults="none", seeds=0)
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("app").run(lambda: uvloop.run(asyncio.sleep(5), loop_factory=Loop))
        assert world.now >= 5
        await world.host("app").run(uvloop.install)

    test()
    assert SUMMARY in capsys.readouterr().err
    with closing(uvloop.new_event_loop()) as loop:
        assert type(loop).__module__ == "uvloop"
    with closing(asyncio.new_event_loop()) as default_loop:
        assert isinstance(default_loop, asyncio.SelectorEventLoop)
