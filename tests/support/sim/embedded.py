"""Programs that embed members, for tests that compare them with standalone members."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Any

import trio

import tercet

HOSTS = ("c1", "c2", "c3")


def embed(
    name: str, hosts: tuple[str, ...] = HOSTS, **options: Any
) -> AbstractAsyncContextManager[tercet.Client]:
    """Return the member of a host, in a cluster with one member on each of ``hosts``."""
    return tercet.member(
        name,
        initial_cluster=[f"{host}=http://{host}:2380" for host in hosts],
        listen_peer_urls="http://0.0.0.0:2380",
        listen_client_urls="http://0.0.0.0:2379",
        advertise_client_urls=f"http://{name}:2379",
        **options,
    )


async def serve(name: str, hosts: tuple[str, ...] = HOSTS, **options: Any) -> None:
    async with embed(name, hosts, **options):
        await trio.sleep_forever()
