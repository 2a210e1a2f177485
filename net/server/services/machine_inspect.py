"""The ``Inspect`` RPC: a linearizable view of a user state machine, on any member."""

from __future__ import annotations

from functools import partial

from tercet.core.auth.authorize import check_machine_state
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.admin.inspection import inspect

from .caller import Caller, Reply
from .declare import Access, unary


class MachineInspectService:
    """``tercetpb.Machines/Inspect`` of one member."""

    @unary("/tercetpb.Machines/Inspect", access=Access.USER)
    async def inspect(self, request: rpc.InspectRequest, caller: Caller) -> Reply:
        """Respond with one page. The caller needs READ on the whole prefix ``machine/NAME/``."""
        await caller.read_index()
        await caller.require(partial(check_machine_state, machine=request.machine))
        return await caller.read(partial(_read_page, request))


def _read_page(request: rpc.InspectRequest, machine: Machine) -> Steps[Reply]:
    revision = machine.revision
    response = yield from inspect(machine.custom.groups, request)
    return Reply(revision, [response.SerializeToString()])
