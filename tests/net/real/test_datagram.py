"""The real UDP socket."""

from __future__ import annotations

import socket
import sys
from contextlib import closing

import pytest
import trio

from tercet.net.real.world import RealNetwork


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux selects the source address")
@pytest.mark.parametrize("dual_stack", [False, socket.has_dualstack_ipv6()])
async def test_wildcard_socket_replies_from_the_queried_address(
    dual_stack: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: dual_stack)
    with (
        closing(await RealNetwork().listen_udp("", 0)) as server,
        trio.socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        queried = ("127.0.0.2", int(server.address.rpartition(":")[2]))
        await client.sendto(b"query", queried)
        server.send(*await server.receive())
        with trio.fail_after(60):
            assert await client.recvfrom(100) == (b"query", queried)
