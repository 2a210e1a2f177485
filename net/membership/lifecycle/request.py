"""Delete a request to found a cluster that appears while its node already runs (``core.start``)."""

from __future__ import annotations

from typing import Final

from ...config.member_config import MemberConfig
from ...world import World

_POLL_SECONDS: Final = 5.0  # Fixed: a request is harmful only after a loss of the data and a restart.


async def discard_late_requests(world: World, config: MemberConfig) -> None:
    """Run until cancelled. After a repeated ``touch``, a loss of the data would found an empty cluster."""
    directory = config.directory(world)
    while True:
        await world.clock.sleep(_POLL_SECONDS)
        if await world.disk.offload(directory.has_request):
            directory.discard_request()
