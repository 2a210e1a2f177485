"""Which commands of the v2 API tercetctl sends to a second endpoint, as the manual states."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from tercet.net.cli.ctl_v2.definitions import ETCDCTL_V2
from tercet.net.cli.ctl_v2.run import run_v2


@pytest.mark.parametrize(
    ("command", "expected_attempts"),
    [
        ("mk /job 1", 1),
        ("mkdir /jobs", 1),
        ("rm /job", 1),
        ("rmdir /jobs", 1),
        ("get /job", 2),
        ("set /job 1", 2),
        ("mk --in-order /jobs 1", 2),
    ],
)
async def test_attempts_when_both_endpoints_close_without_a_response(
    command: str, expected_attempts: int
) -> None:
    attempts = 0

    async def drop_request(stream: trio.SocketStream) -> None:
        nonlocal attempts
        await stream.receive_some()
        attempts += 1

    async with trio.open_nursery() as nursery:
        urls = []
        for _ in range(2):
            (listener,) = await nursery.start(partial(trio.serve_tcp, drop_request, 0, host="127.0.0.1"))
            _, port = listener.socket.getsockname()
            urls.append(f"http://127.0.0.1:{port}")
        flags = ["--no-sync", "--timeout", "1m", "--total-timeout", "2m", "--endpoints", ",".join(urls)]
        status = await trio.to_thread.run_sync(run_v2, ETCDCTL_V2, [*flags, *command.split()], {})
        nursery.cancel_scope.cancel()
    assert status != 0
    assert attempts == expected_attempts
