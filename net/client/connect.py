"""From an address to a ``Client``, in whichever world the caller lives."""

from __future__ import annotations

from ..real.client_world import quiet_world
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
    """Connect to a cluster, for ``async with``, on Trio or asyncio.

    Example::

        async with tercet.connect("n1:2379,n2:2379", timeout=10) as db:
            await db.put("greeting", "hello")

    Args:
        endpoints: Any of its members, such as ``localhost:2379`` or ``https://10.0.0.1:2379``; several may
            stand in one text, with commas between. None: those of ``ETCDCTL_ENDPOINTS``, or else
            ``localhost:2379``.
        timeout: Seconds that a call may take, > 0.
        user: For a cluster with users.
        password: The user's.
        cacert: File of the authorities to trust, PEM; "": the system's.
        cert: File of this client's certificate, for a cluster that asks for one.
        key: File of its private key.
        world: The machine to run on. None: this one, or the simulated one that the caller runs in.
    """
    if timeout <= 0:
        raise ValueError(f"need a timeout > 0 seconds, got {timeout}")
    if world is None:
        world = CURRENT_WORLD.get(None) or quiet_world("client")
    given = ",".join(endpoints) or world.environment.get("ETCDCTL_ENDPOINTS") or DEFAULT_ENDPOINT
    urls = [part.strip() for part in given.split(",") if part.strip()]
    login = (user, password) if user else None
    tls = ClientTls(ca_file=cacert, cert_file=cert, key_file=key) if cacert or cert else None
    return Client(RpcClient(world, urls, request_timeout=timeout, tls=tls, login=login))
