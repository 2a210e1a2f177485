"""``Maintenance.Downgrade`` of etcd 3.5: lower the cluster version by one minor version.

ENABLE records the target in the log; members can then be replaced by older builds one at a time. Once all of
them report the target version, the leader sets the cluster version (``net.background.version_monitor``).
CANCEL clears the target. Targets are validated as in etcd, after ReadIndex. With auth enabled, ENABLE and
CANCEL require an administrator.
"""

from __future__ import annotations

from functools import partial

from tercet.core.machine import ApplyResult, Command
from tercet.core.rpc_errors import RpcError, RpcRejected, Status, unknown_request
from tercet.core.versions import minor_version
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.auth.authenticator import Authenticator

from ..call import UnaryCall
from .base import Member, ResponseWriter

__all__ = ["Downgrades"]

_WRONG_FORMAT = RpcRejected(Status.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format")
_INVALID_TARGET = RpcRejected(Status.INVALID_ARGUMENT, "etcdserver: invalid downgrade target version")
_NO_VERSION = RpcRejected(Status.UNAVAILABLE, "etcdserver: cluster version not found during downgrade")
_IN_PROGRESS = RpcRejected(Status.FAILED_PRECONDITION, "etcdserver: cluster has a downgrade job in progress")
_NOT_IN_PROGRESS = RpcRejected(Status.FAILED_PRECONDITION, "etcdserver: no inflight downgrade job")


class Downgrades:
    """The handler of the Downgrade RPC."""

    def __init__(self, member: Member, responses: ResponseWriter, authenticator: Authenticator) -> None:
        self._member = member
        self._responses = responses
        self._authenticator = authenticator

    def downgrade(self, call: UnaryCall) -> None:
        request = rpc.DowngradeRequest.FromString(call.message)
        kinds = rpc.DowngradeRequest
        if request.action not in (kinds.VALIDATE, kinds.ENABLE, kinds.CANCEL):
            error = unknown_request("etcdserver: unknown method")
            call.fail(error.code, error.message)
            return
        if request.action != kinds.CANCEL and minor_version(request.version) is None:
            call.fail(_WRONG_FORMAT.code, _WRONG_FORMAT.message)
            return
        then = partial(self._member.read_index, partial(self._decide, call, request), call.deadline)
        if request.action != kinds.VALIDATE and self._authenticator.auth_enabled:
            self._authenticator.require_admin(call, then, plain=True)
        else:
            then()

    def _decide(self, call: UnaryCall, request: rpc.DowngradeRequest, error: RpcError | None) -> None:
        """Validate and execute the request once ReadIndex has completed."""
        error = error or self._validate(request)
        if error is not None:
            call.fail(error.code, error.message)
        elif request.action == rpc.DowngradeRequest.VALIDATE:
            self._reply(call)
        else:
            wanted = minor_version(request.version)
            target = (
                ""
                if request.action == rpc.DowngradeRequest.CANCEL or wanted is None
                else (f"{wanted[0]}.{wanted[1]}.0")
            )
            payload = internal.Downgrade(target=target).SerializeToString()
            self._member.propose(Command.DOWNGRADE, payload, partial(self._done, call), call.deadline)

    def _validate(self, request: rpc.DowngradeRequest) -> RpcError | None:
        machine = self._member.machine
        if request.action == rpc.DowngradeRequest.CANCEL:
            return None if machine.downgrade else _NOT_IN_PROGRESS
        current = minor_version(machine.cluster_version)
        if current is None:
            return _NO_VERSION
        if minor_version(request.version) != (current[0], current[1] - 1):
            return _INVALID_TARGET
        return _IN_PROGRESS if machine.downgrade else None

    def _done(self, call: UnaryCall, outcome: ApplyResult | RpcError) -> None:
        error = outcome.error if isinstance(outcome, ApplyResult) else outcome
        if error is not None:
            call.fail(error.code, error.message)
        else:
            self._reply(call)

    def _reply(self, call: UnaryCall) -> None:
        machine = self._member.machine
        body = rpc.DowngradeResponse(version=machine.cluster_version).SerializeToString()
        self._responses.reply(call, machine.revision, body)
