"""Send requests to the Machines service that the public client would not send."""

from __future__ import annotations

from typing import Any, Final

import tercet
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.client import rpc_client_of

_SERVICE: Final = rpc.DESCRIPTOR.services_by_name["Machines"]


async def send(db: tercet.Client, method: str, request: Any) -> Any:
    """Send a request to the Machines service, and return its response."""
    response_class = getattr(rpc, _SERVICE.methods_by_name[method].output_type.name)
    return await rpc_client_of(db).call(f"/{_SERVICE.full_name}/{method}", request, response_class.FromString)
