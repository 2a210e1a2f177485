"""Contract of file locks: simulated processes get the same results as real Linux processes."""

from __future__ import annotations

import errno
import fcntl
import inspect
import json
import os
import random
import struct
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from queue import Queue
from typing import Any

import pytest

from tercet.sim.testbed.world import SimulatedWorld

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the reference is Linux")

#: Lets processes make calls at the same time, given their numbers and the calls. Returns the results.
Ask = Callable[[dict[int, list[Any]]], list[Any]]
PROCESSES = 3


def serve(receive: Any, send: Any) -> None:
    """Make the calls that arrive. A real process runs the source of this function."""
    modes = os.O_RDWR, os.O_RDWR, os.O_RDONLY, os.O_WRONLY
    files = [os.open("file", mode | os.O_CREAT) for mode in modes]
    os.write(files[0], b"12345")
    while request := receive():
        call, slot, *args = request
        try:
            result: Any = None
            if call == "pid":
                result = os.getpid()
            elif call == "reopen":
                os.close(files[slot])
                files[slot] = os.open("file", modes[slot])
            elif call == "close a copy":
                os.close(os.dup(files[slot]))
            elif call == "fcntl":
                answer = fcntl.fcntl(files[slot], args[0], struct.pack("hhqqi4x", *args[1:], 0))
                result = list(struct.unpack("hhqqi4x", answer))
            else:
                getattr(fcntl, call)(files[slot], *args)
        except OSError as error:
            result = errno.errorcode[error.errno or 0]
            if error.errno == errno.EDEADLK:
                fcntl.lockf(files[slot], fcntl.LOCK_UN)
        send(result)


def on_linux(script: Callable[[Ask], Any], directory: Path) -> Any:
    source = "import errno, fcntl, json, os, struct\nfrom typing import Any\n" + inspect.getsource(serve)
    source += "serve(lambda: json.loads(input()), lambda result: print(json.dumps(result), flush=True))"
    options: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "cwd": directory}
    with ExitStack() as stack:
        workers: list[Any] = []
        for _ in range(PROCESSES):
            workers.append(stack.enter_context(subprocess.Popen([sys.executable, "-Sc", source], **options)))
            stack.callback(workers[-1].kill)

        def ask(calls: dict[int, list[Any]]) -> list[Any]:
            for number, call in calls.items():
                print(json.dumps(call), file=workers[number].stdin, flush=True)
            return [json.loads(workers[number].stdout.readline()) for number in calls]

        return script(ask)


def simulated(script: Callable[[Ask], Any]) -> Any:
    async def test(world: SimulatedWorld) -> Any:
        requests, results = ([Queue[Any]() for _ in range(PROCESSES)] for _ in range(2))
        for inbox, outbox in zip(requests, results, strict=True):
            world.host("a", serve, inbox.get, outbox.put)

        def ask(calls: dict[int, list[Any]]) -> list[Any]:
            for number, call in calls.items():
                requests[number].put(call)
            return [results[number].get() for number in calls]

        return await world.host("a").run(script, ask)

    return SimulatedWorld(1).run(test)


def random_call(rng: random.Random) -> list[Any]:
    slot, start, length = rng.choice((0, 0, 0, 1, 2, 3)), rng.randint(-2, 20), rng.randint(-3, 6)
    operation = rng.choice((fcntl.LOCK_SH | fcntl.LOCK_NB, fcntl.LOCK_EX | fcntl.LOCK_NB, fcntl.LOCK_UN))
    kind, whence = rng.randrange(3), rng.choice((0, 0, 0, 1, 2, 3))
    calls: list[list[Any]] = [
        [rng.choice(("reopen", "close a copy")), slot],
        *[["flock", slot, operation]] * 2,
        *[["lockf", slot, operation, length, start, whence]] * 4,
        ["fcntl", slot, rng.choice((fcntl.F_SETLK, fcntl.F_OFD_SETLK)), kind, whence, start, length],
        *[["fcntl", slot, rng.choice((fcntl.F_GETLK, fcntl.F_OFD_GETLK)), kind % 2, 0, start, length]] * 3,
    ]
    return rng.choice(calls)


@pytest.mark.costly
def test_random_lock_calls_of_three_processes_have_the_results_of_linux(tmp_path: Path) -> None:
    def script(ask: Ask) -> list[Any]:
        rng, log = random.Random(1), []
        pids = ask({number: ["pid", 0] for number in range(PROCESSES)})
        for _ in range(1500):
            number, call = rng.randrange(PROCESSES), random_call(rng)
            [result] = ask({number: call})
            if isinstance(result, list) and result[-1] in pids:
                result[-1] = f"process {pids.index(result[-1])}"
            log.append((number, call, result))
        return log

    expected = on_linux(script, tmp_path)
    assert {"EAGAIN", "EBADF", "EINVAL"} <= {str(result) for _, _, result in expected}
    for ours, theirs in zip(simulated(script), expected, strict=True):
        assert ours == theirs


def test_one_of_two_processes_that_wait_for_each_other_gets_edeadlk(tmp_path: Path) -> None:
    def script(ask: Ask) -> list[Any]:
        ask({number: ["lockf", 0, fcntl.LOCK_EX, 1, number] for number in (0, 1)})
        return sorted(ask({number: ["lockf", 0, fcntl.LOCK_EX, 1, 1 - number] for number in (0, 1)}), key=str)

    assert simulated(script) == on_linux(script, tmp_path) == [errno.errorcode[errno.EDEADLK], None]
