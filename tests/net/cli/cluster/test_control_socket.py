"""Tests of the launcher's control socket."""

from __future__ import annotations

import json
import os
from functools import partial
from pathlib import Path

import pytest
import trio

from tercet.net.cli.cluster.control_socket import command, serve
from tercet.net.cli.cluster.launcher import Launcher


@pytest.mark.parametrize(
    "request_", [b"[1]", b"7", b"{", b"\xff", b"[" * 4000, b"{}", b'{"do": "kill", "name": "n9"}']
)
async def test_invalid_request_is_rejected_and_launcher_keeps_serving(
    tmp_path: Path, request_: bytes
) -> None:
    launcher = Launcher((), (), str, lambda text: None)
    async with trio.open_nursery() as nursery:
        await nursery.start(serve, launcher, tmp_path)
        async with await trio.open_unix_socket(os.fspath(tmp_path / "control")) as stream:
            await stream.send_all(request_)
            received = b"".join([part async for part in stream])
        assert json.loads(received.splitlines()[-1]) == {"status": 1}
        messages: list[str] = []
        assert await trio.to_thread.run_sync(partial(command, tmp_path, "kill", "n9", messages.append)) == 1
        assert len(messages) == 1
        nursery.cancel_scope.cancel()
