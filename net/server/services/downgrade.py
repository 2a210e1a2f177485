"""``Maintenance.Downgrade``: lower the cluster version by one minor version.

ENABLE records the target in the log and CANCEL clears it; ``net.background.version_monitor`` then moves the
cluster version. Targets are validated as in etcd 3.7, after ReadIndex.
"""

from __future__ import annotations

from tercet.core.machine import Command
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.versions import minor_version
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.replica import Replica

from .caller import Caller
from .declare import Access, unary

_WRONG_FORMAT = RpcRejected(Status.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format")
_INVALID_TARGET = RpcRejected(Status.INVALID_ARGUMENT, "etcdserver: invalid downgrade target version")
_NO_VERSION = RpcRejected(
    Status.FAILED_PRECONDITION, "etcdserver: cluster version not found during downgrade"
)
_IN_PROGRESS = RpcRejected(Status.FAILED_PRECONDITION, "etcdserver: cluster has a downgrade job in progress")
_UNKNOWN_ACTION = RpcRejected(Status.UNKNOWN, "etcdserver: unknown method")


class DowngradeService:
    """The Downgrade method of one member."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    @unary("/etcdserverpb.Maintenance/Downgrade", access=Access.ADMIN)
    async def downgrade(self, request: rpc.DowngradeRequest, caller: Caller) -> rpc.DowngradeResponse:
        """Validate, enable or cancel a downgrade. Cancelling succeeds also if none is in progress."""
        if request.action not in rpc.DowngradeRequest.DowngradeAction.values():
            raise _UNKNOWN_ACTION.fresh()
        is_cancel = request.action == rpc.DowngradeRequest.CANCEL
        wanted = minor_version(request.version)
        if wanted is None and not is_cancel:
            raise _WRONG_FORMAT.fresh()
        await caller.read_index()
        # An entry with an empty target cancels the downgrade.
        target = "" if is_cancel else self._check_target(wanted)
        if request.action != rpc.DowngradeRequest.VALIDATE:
            await caller.propose(Command.DOWNGRADE, internal.Downgrade(target=target).SerializeToString())
        major_and_minor, _, _patch = self._replica.machine.cluster_version.rpartition(".")
        return rpc.DowngradeResponse(version=major_and_minor)

    def _check_target(self, wanted: tuple[int, int] | None) -> str:
        """Return the downgrade target, which is one minor version below the cluster version.

        Raises:
            RpcError: ``wanted`` is another version, or a downgrade is in progress.
        """
        current = minor_version(self._replica.machine.cluster_version)
        if current is None:
            raise _NO_VERSION.fresh()
        major, minor = current
        if wanted != (major, minor - 1):
            raise _INVALID_TARGET.fresh()
        if self._replica.machine.downgrade:
            raise _IN_PROGRESS.fresh()
        return f"{major}.{minor - 1}.0"
