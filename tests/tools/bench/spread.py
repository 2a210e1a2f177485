"""The CPU time in which the clients of one ``db.spread`` block reach even shares.

The interpreter of another checkout can run this file: ``python -P FILE``.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import trio

import tercet

from tests.tools.cpu_time import cpu_seconds

_TIMEOUT_SECONDS = 600


@contextmanager
def _member() -> Iterator[tuple[str, int]]:
    """Yield the URL and the process ID of a new member."""
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        url, peer_url = (f"http://127.0.0.1:{port.getsockname()[1]}" for port in (first, second))
    flags = [
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        f"--listen-peer-urls={peer_url}",
    ]
    command = [sys.executable, "-m", "tercet", *flags]
    with (
        tempfile.TemporaryDirectory() as directory,
        subprocess.Popen(command, cwd=directory, stderr=subprocess.DEVNULL) as process,
    ):
        try:
            with tercet.connect_sync(url, timeout=60) as db:
                db.get("ready")
            yield url, process.pid
        finally:
            process.kill()


async def _measure(url: str, member_pid: int, clients: int, keys: int, ttl: int, gap: float) -> None:
    names = [f"key-{number}" for number in range(keys)]
    shares = [0] * clients
    starts = 0

    async def task(node: int, key: str, held: tercet.LockHandle) -> None:
        nonlocal starts
        starts += 1
        shares[node] += 1
        try:
            await trio.sleep_forever()
        finally:
            shares[node] -= 1

    async def serve(node: int) -> None:
        async with (
            tercet.connect(url, timeout=_TIMEOUT_SECONDS) as db,
            db.spread("bench", names, task, node, ttl=ttl, node=f"node-{node}"),
        ):
            await trio.sleep_forever()

    member_before = cpu_seconds(member_pid)
    clients_before = time.process_time()
    started_at = trio.current_time()
    async with trio.open_nursery() as nursery:
        for node in range(clients):
            nursery.start_soon(serve, node)
            await trio.sleep_until(started_at + gap * (node + 1))
        with trio.fail_after(_TIMEOUT_SECONDS):
            while sum(shares) != keys or max(shares) - min(shares) > 1:  # noqa: ASYNC110
                await trio.sleep(0.05)
        click.echo(
            f"clients {time.process_time() - clients_before:.2f} CPU s, "
            f"member {cpu_seconds(member_pid) - member_before:.2f} CPU s, "
            f"{trio.current_time() - started_at:.1f} s, {starts} starts"
        )
        nursery.cancel_scope.cancel()


@click.command()
@click.option("--clients", default=50, show_default=True)
@click.option("--keys", default=4096, show_default=True)
@click.option("--ttl", default=60, show_default=True, help="Seconds; a busy host must not cost a lease.")
@click.option("--gap", default=0.0, show_default=True, help="Seconds between the starts of two clients.")
def main(clients: int, keys: int, ttl: int, gap: float) -> None:
    """Measure the CPU time until the clients of a spread block have even shares."""
    click.echo(Path(tercet.__file__).parent)
    with _member() as (url, member_pid):
        trio.run(_measure, url, member_pid, clients, keys, ttl, gap)


if __name__ == "__main__":
    main()
