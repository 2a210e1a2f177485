"""Create an ``RpcClient`` from the command's settings."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import trio

from tercet.core.errors import TercetError
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.connection import PROBE_FRACTION, KeepaliveParams
from tercet.net.client.rpc.identity import ClusterIdentity
from tercet.net.real.client_world import client_world
from tercet.net.real.world import RealNetwork
from tercet.net.world import World

from .calls import dialable, log_cause, login_failed
from .errors import ERROR, Failure
from .settings import Settings

#: The flags allow a duration of 0, but ``KeepaliveParams`` does not.
_SHORTEST_SECONDS = 1e-3  # Fixed: a lower bound of the caller's timeout.


def world() -> World:
    """Return a real ``World`` without logging or metrics."""
    return client_world("ctl")


@asynccontextmanager
async def connect(
    settings: Settings, endpoints: Sequence[str] = (), identity: ClusterIdentity | None = None
) -> AsyncIterator[RpcClient]:
    """Yield a client, authenticated if a user is set, for commands that outlive ``--command-timeout``.

    ``endpoints`` overrides the endpoints in ``settings``. See ``open_client`` for ``identity``.

    Raises:
        Failure: Authentication failed.
    """
    timeout = max(settings.command_timeout, settings.dial_timeout, 0.0)
    client = open_client(
        world(),
        dialable(endpoints or settings.endpoints),
        request_timeout=timeout,
        tls=settings.tls,
        login=settings.login,
        keepalive=KeepaliveParams(
            dial=max(settings.dial_timeout, _SHORTEST_SECONDS),
            ping_after=max(settings.keepalive_time, _SHORTEST_SECONDS),
            ping_timeout=max(settings.keepalive_timeout, _SHORTEST_SECONDS),
            wait_for_settings=True,
            probe=max(timeout * PROBE_FRACTION, _SHORTEST_SECONDS),
        ),
        identity=identity,
        on_unreachable=log_cause,  # a watch or a lock waits for a connection indefinitely
    )
    client.receive_limit = settings.receive_limit
    if settings.token:
        client.metadata = (("token", settings.token),)
    async with client:
        try:
            await client.log_in()
        except TercetError as error:
            login_failed(error)
        yield client


def lookup_services(name: str) -> tuple[tuple[str, int], ...]:
    """Return a name's SRV records. Raises ``OSError`` if there are none."""
    try:
        return trio.run(RealNetwork().lookup_services, name)
    except ValueError as error:
        raise Failure(ERROR, str(error)) from None
