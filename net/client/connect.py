"""``connect``: create a ``Client`` for a real or a simulated cluster."""

from __future__ import annotations

from ..real.client_world import client_world
from ..tls.settings import ClientTls
from ..world import CURRENT_WORLD, World
from .client import Client
from .rpc.client import RpcClient

__all__ = ["connect"]

DEFAULT_ENDPOINT = "localhost:2379"


def connect(
    *endpoints: str,
    timeout: float = 5.0,
    user: str = "",
    password: str = "",
    cacert: str = "",
    cert: str = "",
    key: str = "",
    world: World | None = None,
) -> Client:
    """Create a client for a cluster, to be used in ``async with`` on Trio or asyncio.

    Example::

        async with tercet.connect("n1:2379,n2:2379", timeout=10) as db:
            await db.put("greeting", "hello")

    Args:
        endpoints: Addresses of members, such as ``localhost:2379`` or ``https://10.0.0.1:2379``. One string
            may list several, separated by commas. The default is ``ETCDCTL_ENDPOINTS``, or ``localhost:2379``
            if that is not set.
        timeout: The timeout of each request in seconds, > 0.
        user: The user name, if the cluster has authentication enabled.
        password: The user's password.
        cacert: Path of a PEM file with the CA certificates to trust; "": the system's CAs.
        cert: Path of the client certificate, if the cluster requires one.
        key: Path of the client certificate's private key.
        world: The host environment (clock, network). None: the simulated host that the caller runs on, or
            else the real host.

    Returns:
        The client, which must be entered before it is used.

    Raises:
        ValueError: ``timeout`` is not positive.
    """
    if timeout <= 0:
        raise ValueError(f"timeout must be > 0 seconds, got {timeout}")
    if world is None:
        world = CURRENT_WORLD.get(None) or client_world("client")
    given = ",".join(endpoints) or world.environment.get("ETCDCTL_ENDPOINTS") or DEFAULT_ENDPOINT
    urls = [part.strip() for part in given.split(",") if part.strip()]
    login = (user, password) if user else None
    tls = ClientTls(ca_file=cacert, cert_file=cert, key_file=key) if cacert or cert else None
    return Client(RpcClient(world, urls, request_timeout=timeout, tls=tls, login=login))
