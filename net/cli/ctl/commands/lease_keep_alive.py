"""``lease keep-alive``: renew a lease once or continuously."""

from __future__ import annotations

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient

from ..calls import DEADLINE, error_text
from ..connect import connect, world
from ..context import Context
from ..errors import BAD_CONNECTION, ERROR, Failure
from ..output import write
from ..settings import Settings
from .lease import lease_argument

#: Timeout for the first response, in addition to the dial timeout.
FIRST_SECONDS = 1.0  # Fixed: checked only after a renewal has failed.
RETRY_SECONDS = 0.5
LEASE_NOT_FOUND = "etcdserver: requested lease not found"


def keep_alive(context: Context) -> None:
    """Run ``lease keep-alive``, once or until the lease expires or is revoked."""
    context.require(len(context.arguments) == 1, "lease keep-alive command needs lease ID as argument")
    lease = lease_argument(context)
    settings = context.settings()
    if context.flag("once"):
        try:
            response = context.run(_keep_alive_once, settings, lease)
        except Failure as failure:
            raise Failure(BAD_CONNECTION, failure.text) from None
        context.show("keep_alive", response)
        return
    context.run(_keep_alive, context, settings, lease)
    if context.printer.format == "simple":
        write(f"lease {lease:016x} expired or revoked.\n")


async def _keep_alive_once(settings: Settings, lease: int) -> rpc.LeaseKeepAliveResponse:
    """Renew the lease and return the response. Raise ``Failure`` on a timeout or if the lease is gone."""
    async with connect(settings) as client:
        response = await _renew(client, lease)
    if response is None:
        raise Failure(ERROR, DEADLINE)
    if response.TTL <= 0:
        raise Failure(ERROR, LEASE_NOT_FOUND)
    return response


async def _renew(client: RpcClient, lease: int) -> rpc.LeaseKeepAliveResponse | None:
    """Renew the lease once. Return None on timeout."""
    response = await client.send_keepalive(lease)
    return None if response is None else rpc.LeaseKeepAliveResponse.FromString(response)


async def _keep_alive(context: Context, settings: Settings, lease: int) -> None:
    """Renew every third of the TTL and print each response, until the lease is presumed expired."""
    clock = world().clock
    async with connect(settings) as client:
        # The TTL is unknown until the first response, so a fixed timeout applies until then.
        expires_at = clock.monotonic() + settings.dial_timeout + FIRST_SECONDS
        while True:
            sent_at = clock.monotonic()
            try:
                response = await _renew(client, lease)
            except TercetError as error:
                if error_text(error) == LEASE_NOT_FOUND:
                    return
                response = None
            if response is None:  # the renewal has failed or timed out
                if clock.monotonic() > expires_at:
                    return
                await clock.sleep(RETRY_SECONDS)
                continue
            if response.TTL <= 0:
                return
            # The server may have renewed the lease at any time after ``sent_at``, so assume the earliest.
            expires_at = sent_at + response.TTL
            context.show("keep_alive", response)
            await clock.sleep(response.TTL / 3)
