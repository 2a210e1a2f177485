"""Run Tercet as a future build, for ``test_rolling_upgrade``: it supports one more apply version.

Under that version, a Put appends ``SUFFIX`` to its value. Members that switched at different entries would
therefore store different values.
"""

from __future__ import annotations

from tercet.__main__ import main
from tercet.core import apply_version
from tercet.core.machine import Machine
from tercet.core.mvcc.record import Delta
from tercet.core.wire.proto import rpc_pb2 as rpc

VERSION = apply_version.SUPPORTED.stop
SUFFIX = b"+next"

_earlier_put = Machine._put


def _put(machine: Machine, payload: bytes) -> tuple[bytes, Delta]:
    request = rpc.PutRequest.FromString(payload)
    if machine.apply_version.active >= VERSION:
        request.value += SUFFIX
    return _earlier_put(machine, request.SerializeToString())


if __name__ == "__main__":
    apply_version.SUPPORTED = range(apply_version.INITIAL, VERSION + 1)  # type: ignore[misc]
    Machine._put = _put  # type: ignore[method-assign, assignment]
    main()
