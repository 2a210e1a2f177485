"""Call the methods of an object in each of several processes, the *nodes* of a benchmark.

A node reads the name and the arguments of a method from each line of its input, and prints the result, all as
JSON. The nodes share the host's monotonic clock.
"""

from __future__ import annotations

import json
import select
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from typing import Any, Final

import anyio.to_thread
import click

import tercet
from tercet.jepsen_like.real.port_reservation import held_ports

from tests.support.paths import ROOT

MEMBERS: Final = 3
TIMEOUT_SECONDS: Final = 600.0


class Node:
    """A process that runs ``module``, and is killed when ``stack`` closes."""

    def __init__(self, stack: ExitStack, module: str, *arguments: object) -> None:
        argv = [sys.executable, "-m", module, *map(str, arguments)]
        self._process = stack.enter_context(
            subprocess.Popen(argv, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(self._process.kill)
        self.pid = self._process.pid

    def call(self, method: str, *arguments: object) -> Any:
        """Return the result of a method. Raise ``ClickException`` if the node exits or does not respond."""
        output = self._process.stdout
        assert output is not None
        print(json.dumps([method, *arguments]), file=self._process.stdin, flush=True)
        readable, _, _ = select.select([output], [], [], TIMEOUT_SECONDS)
        if not readable:
            raise click.ClickException(f"a node has not finished {method} in {TIMEOUT_SECONDS:.0f} s")
        line = output.readline()
        if not line:
            raise click.ClickException(f"a node has exited during {method}; see its output above")
        return json.loads(line)


@contextmanager
def open_cluster(module: str, *arguments: str) -> Iterator[list[Node]]:
    """Start three nodes. Each gets ``arguments``, followed by those that it passes to ``embed_member``."""
    with tempfile.TemporaryDirectory(prefix="tercet-bench-") as directory, ExitStack() as stack:
        ports = held_ports(MEMBERS, stack)
        yield [Node(stack, module, *arguments, number, directory, *ports) for number in range(MEMBERS)]


def embed_member(
    machine: type[tercet.StateMachine], arguments: Sequence[str]
) -> AbstractAsyncContextManager[tercet.Client]:
    """Return the member of a node that ``open_cluster`` has started."""
    number, directory, *ports = arguments
    cluster = [f"m{member}=http://127.0.0.1:{port}" for member, port in enumerate(ports)]
    return tercet.member(
        f"m{number}", data_dir=f"{directory}/m{number}", machines=[machine], initial_cluster=cluster,
        listen_client_urls=f"unix://{directory}/m{number}.sock", timeout=30, log_level="error",
    )  # fmt: skip


async def serve_calls(target: object) -> None:
    """In a node, respond to ``Node.call`` with the methods of ``target``, on Trio or asyncio."""
    while line := await anyio.to_thread.run_sync(sys.stdin.readline):
        method, *arguments = json.loads(line)
        print(json.dumps(await getattr(target, method)(*arguments)), flush=True)
