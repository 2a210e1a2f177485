"""``lease keep-alive``: renew a lease once or continuously."""

from __future__ import annotations

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.lease import KEEP_ALIVE_PATH

from ..calls import DEADLINE, error_text
from ..connect import connect, world
from ..context import Context
from ..errors import BAD_CONNECTION, ERROR, Failure
from ..output import write
from ..settings import Settings
from .lease import lease_argument

__all__ = ["keep_alive"]

#: Timeout for the first response, in addition to the dial timeout.
FIRST_SECONDS = 1.0
GONE = "etcdserver: requested lease not found"


def keep_alive(context: Context) -> None:
    """Run ``lease keep-alive``, once or until the lease expires or is revoked."""
    context.need(len(context.arguments) == 1, "lease keep-alive command needs lease ID as argument")
    lease = lease_argument(context)
    settings = context.settings()
    if context.yes("once"):
        try:
            answer = context.run(_keep_alive_once, settings, lease)
        except Failure as failure:
            raise Failure(BAD_CONNECTION, failure.text) from None
        context.show("keep_alive", answer)
        return
    context.run(_keep_alive, context, settings, lease)
    if context.printer.format == "simple":
        write(f"lease {lease & (1 << 64) - 1:016x} expired or revoked.\n")


async def _keep_alive_once(settings: Settings, lease: int) -> rpc.LeaseKeepAliveResponse:
    async with connect(settings) as client:
        answer = await _renewed(client, lease)
    if answer is None:
        raise Failure(ERROR, DEADLINE)
    if answer.TTL <= 0:
        raise Failure(ERROR, GONE)
    return answer


async def _renewed(client: RpcClient, lease: int) -> rpc.LeaseKeepAliveResponse | None:
    """Renew the lease once. Return None on timeout."""
    answer = None
    with world().clock.timeout(client.request_timeout):
        connection = await client.connection()
        call = connection.start(KEEP_ALIVE_PATH, client.metadata)
        try:
            call.send(rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString(), end=True)
            answer = await call.receive()
        finally:
            call.cancel()
    return None if answer is None else rpc.LeaseKeepAliveResponse.FromString(answer)


async def _keep_alive(context: Context, settings: Settings, lease: int) -> None:
    """Renew every third of the TTL and print each response, until the lease is presumed expired."""
    clock = world().clock
    async with connect(settings) as client:
        lives_until = clock.monotonic() + settings.dial_timeout + FIRST_SECONDS
        while True:
            asked_at = clock.monotonic()
            try:
                answer = await _renewed(client, lease)
            except TercetError as error:
                if error_text(error) == GONE:
                    return
                answer = None
            if answer is None:
                if clock.monotonic() > lives_until:
                    return
                client.rotate()
                await clock.sleep(0.5)
                continue
            if answer.TTL <= 0:
                return
            lives_until = asked_at + answer.TTL
            context.show("keep_alive", answer)
            await clock.sleep(answer.TTL / 3)
