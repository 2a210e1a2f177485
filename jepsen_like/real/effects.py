"""Observe whether faults on real processes take effect. A fault that missed must not count as survived."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from typing import Final

import trio

from .network import ProxyNetwork
from .port_reservation import HOST

#: How long an effect may take on a busy host.
_EFFECT_SECONDS: Final = 15.0
_RESPONSE_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.01


class NoEffect(Exception):
    """A fault did not reach a server, so the run has no verdict. The message gives the likely cause."""


def missed_signal(kind: str, name: str) -> NoEffect:
    """Return the error for a member that still serves after a "kill" or a "pause"."""
    return NoEffect(
        f"the fault {kind} had no effect: the client port of {name} still responds. The server has probably "
        "left the process group of its command, as with setsid, sudo, a daemon or a container. "
        "Start it with exec in the wrapper script."
    )


def wait_until_closed(port: int) -> bool:
    """Block until a port refuses connections. Return False if it does not in time."""
    deadline = time.monotonic() + _EFFECT_SECONDS
    while True:
        is_last_try = time.monotonic() > deadline
        try:
            socket.create_connection((HOST, port), _RESPONSE_SECONDS).close()
        except ConnectionRefusedError:
            return True
        except OSError:
            pass  # the listener is closing, or its backlog is full
        if is_last_try:
            return False
        time.sleep(_POLL_SECONDS)


def responds(port: int) -> bool:
    """Block until a server answers or closes a new connection. The kernel accepts it even during a pause."""
    try:
        with socket.create_connection((HOST, port), _RESPONSE_SECONDS) as connection:
            connection.sendall(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
            connection.recv(1)
    except OSError:
        return False
    return True


async def require_relayed_peers(network: ProxyNetwork, names: Sequence[str]) -> None:
    """Wait until a peer has reached each of several members through its relay, or raise ``NoEffect``."""
    for _ in range(round(_EFFECT_SECONDS / _POLL_SECONDS)):
        if network.reached_by_peers.issuperset(names):
            return
        await trio.sleep(_POLL_SECONDS)
    bypassed = ", ".join(name for name in names if name not in network.reached_by_peers)
    raise NoEffect(
        f"a partition would have no effect: no known peer connects to {bypassed} through the relay. "
        "The command probably changes --initial-advertise-peer-urls or --initial-cluster, or its peers use "
        "TLS or another protocol than etcd's. Pass those flags unchanged, or select other --faults."
    )
