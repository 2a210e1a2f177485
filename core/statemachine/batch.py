"""Several calls in one entry of the log, so that what an entry costs is shared.

They stand there as they were sent (``CallManyRequest``), with the versions that were in force, in a
``CallRequest`` of the machine ``**``, which nobody can define. Members say that they can carry such entries
out as they say which machines they have, by the same name. So a member whose code is too old for them stops
there, as before a machine that it lacks, and does not go on with a state of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ..wire.proto import machines_pb2 as rpc

__all__ = ["CALLS_MAX", "TOGETHER", "calls_in"]

TOGETHER: Final = "**"
#: Calls in one entry, which is applied in one go.
CALLS_MAX: Final = 1024


def calls_in(request: rpc.CallRequest) -> Sequence[rpc.Calls]:
    """Return the calls of a logged request, which holds either one call or a batch."""
    if request.machine == TOGETHER:
        return request.together.calls
    machine, method = request.machine, request.method
    return [rpc.Calls(machine=machine, method=method, version=request.version, arguments=[request.arguments])]
