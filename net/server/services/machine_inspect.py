"""The ``Inspect`` RPC: a linearizable view of a user state machine, on any member."""

from __future__ import annotations

from functools import partial

from tercet.core.auth.authorize import check_keys
from tercet.core.auth.values import ANONYMOUS, READ, Identity
from tercet.core.mvcc.incremental import Steps
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.auth.authenticator import Authenticator
from tercet.net.node.node import Node
from tercet.net.statemachine.inspection import inspect

from ..call import UnaryCall, UnaryHandler
from ..read_scheduler import ReadScheduler
from .base import ResponseWriter

__all__ = ["MachineInspectService"]


class MachineInspectService:
    """``tercetpb.Machines/Inspect`` of one member."""

    def __init__(
        self, node: Node, responses: ResponseWriter, auth: Authenticator, reads: ReadScheduler
    ) -> None:
        self._node = node
        self._responses = responses
        self._authenticator = auth
        self._reads = reads

    def unary(self) -> dict[str, UnaryHandler]:
        """Return the unary handlers by path."""
        return {"/tercetpb.Machines/Inspect": self.inspect}

    def inspect(self, call: UnaryCall) -> None:
        """Respond with one page. The caller needs READ on the whole prefix ``machine/NAME/``."""
        request = rpc.InspectRequest.FromString(call.message)

        def on_current(error: RpcError | None) -> None:
            if error is not None:
                call.fail(error.code, error.message)
            elif self._authenticator.needs_check(call):
                self._authenticator.identify(call, enqueue)
            else:
                enqueue(ANONYMOUS)

        def enqueue(user: Identity) -> None:
            # Not ``start``: a client that pipelines requests would hold a snapshot for each.
            self._reads.enqueue(call, self._steps(request, user), partial(self._reply, call))

        if not self._responses.reject_without_leader(call):
            self._node.read_index(on_current, call.deadline)

    def _steps(self, request: rpc.InspectRequest, user: Identity) -> Steps[tuple[int, rpc.InspectResponse]]:
        machine, prefix = self._node.machine, f"machine/{request.machine}".encode()
        if error := check_keys(machine.auth, user, prefix + b"/", prefix + b"0", READ):
            raise error.with_traceback(None)
        revision = machine.revision
        with machine.custom.snapshot() as groups:
            return revision, (yield from inspect(groups, request))

    def _reply(self, call: UnaryCall, result: tuple[int, rpc.InspectResponse]) -> None:
        body = result[1].SerializeToString()
        self._reads.count(len(body))
        self._responses.reply(call, result[0], body)
