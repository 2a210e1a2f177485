"""The Machines service: calls to user state machines (``net.statemachine``).

This member only authenticates a call. It runs a query itself if it has the active class. Everything else goes
to the leader. No argument is decoded before the call is authorized.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import trio

from tercet.core import rpc_errors
from tercet.core.auth.values import ANONYMOUS, Identity
from tercet.core.rpc_errors import RpcError, RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.varint import encode_varint
from tercet.net.auth.authenticator import Authenticator
from tercet.net.config import MemberConfig
from tercet.net.node.node import Node
from tercet.net.statemachine.definition import Definition
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.leader import Leader
from tercet.net.statemachine.queries import Queries
from tercet.net.statemachine.requests import CALLS_MAX, Action, Calls, Request, Response
from tercet.net.statemachine.router import Router
from tercet.net.statemachine.schema import Schema, stored_schemas
from tercet.net.storage.quota import Quota
from tercet.net.world import World

from ..call import UnaryCall, UnaryHandler
from .base import ResponseWriter

__all__ = ["MachineService"]

_RESULT: Final = b"\x12"  # the field ``result`` of a ``CallResponse``
_OVERHEAD_BYTES: Final = 512  # of a queued request


class MachineService:
    """``tercetpb.Machines`` of one member, except ``Events``."""

    def __init__(
        self, world: World, node: Node, config: MemberConfig, responses: ResponseWriter,
        authenticator: Authenticator, quota: Quota,
    ) -> None:  # fmt: skip
        self._rng = world.rng
        self._node = node
        self._responses = responses
        self._authenticator = authenticator
        self._definitions: Mapping[str, Definition] = {one.name: one for one in config.machines}
        self._leader = Leader(world, node, self._definitions, quota, config.machine_call_timeout)
        self._router = Router(world.clock, node, self._leader)
        self._queries = Queries(
            world, node, self._definitions, self._router.submit, config.machine_call_timeout
        )

    def unary(self) -> dict[str, UnaryHandler]:
        """Return the unary handlers by path."""
        return {
            "/tercetpb.Machines/Call": self.call,
            "/tercetpb.Machines/CallMany": self.call_many,
            "/tercetpb.Machines/List": self.list,
            "/tercetpb.Machines/OpenSession": self.open_session,
            "/tercetpb.Machines/ResetTime": self.reset_time,
        }

    async def run(self) -> None:
        """Serve the calls until cancelled."""
        async with trio.open_nursery() as nursery:
            for part in (self._leader, self._leader.rollout, self._router, self._queries):
                nursery.start_soon(part.run)

    def call(self, call: UnaryCall) -> None:
        """Run a command, or a query (linearizable unless the request is serializable)."""
        request = rpc.CallRequest.FromString(call.message)
        groups = [_calls(request, [request.arguments])]
        encode = partial(_call_response, request.inline_failure)
        if not self._is_query(request):
            self._submit(call, encode, groups, request.is_retry)
        elif request.serializable:
            self._submit(call, encode, groups, request.is_retry, is_query=True)
        elif not self._responses.reject_without_leader(call):

            def on_current(error: RpcError | None) -> None:
                if error is None:
                    self._submit(call, encode, groups, request.is_retry, is_query=True)
                else:
                    call.fail(error.code, error.message)

            self._node.read_index(on_current, call.deadline)

    def _is_query(self, request: rpc.CallRequest) -> bool:
        definition = self._definitions.get(request.machine)
        function = definition.methods.get(request.method) if definition else None
        return function is not None and function.is_query

    def call_many(self, call: UnaryCall) -> None:
        """Run several commands in order. Each succeeds or fails independently."""
        groups = [
            _calls(one, one.arguments[:])
            for one in rpc.CallManyRequest.FromString(call.message).calls[: CALLS_MAX + 1]
        ]
        count = sum([len(one.arguments) or 1 for one in groups])
        if not 0 < count <= CALLS_MAX:
            raise RpcRejected(
                Status.INVALID_ARGUMENT, f"a batch must have 1 to {CALLS_MAX} calls, got {count}"
            )
        self._submit(call, _call_many_response, groups)

    def open_session(self, call: UnaryCall) -> None:
        """Open a client session, if the caller may call the command that the request names."""
        request = rpc.CallRequest.FromString(call.message)
        if self._is_query(request):
            self._responses.reply(call, self._node.machine.revision, b"")
            return
        number = self._rng.stream("secret/sessions").getrandbits(64) | 1
        body = rpc.OpenSessionResponse(id=number).SerializeToString()
        groups = [Calls(request.machine, request.method, [], number)]
        self._submit(call, lambda _: body, groups, action=Action.OPEN_SESSION)

    def reset_time(self, call: UnaryCall) -> None:
        """Set the replicated time back to the clocks of the members."""
        self._submit(call, lambda _: b"", [], action=Action.RESET_TIME)

    def _submit(
        self, call: UnaryCall, encode: Callable[[Response], bytes | Failure], groups: list[Calls],
        is_retry: bool = False, *, action: Action = Action.CALL, is_query: bool = False,
    ) -> None:  # fmt: skip
        """Authenticate a request and pass it on. ``encode`` returns the response body, or its status."""

        def submit(user: Identity) -> None:
            request = Request(user, groups, len(call.message) + _OVERHEAD_BYTES, is_retry, action)
            if is_query:
                self._queries.submit(call, request, respond)
            else:
                self._router.submit(request, call.deadline, respond)

        def respond(outcome: Response | RpcError) -> None:
            body = outcome if isinstance(outcome, RpcError) else encode(outcome)
            if isinstance(body, bytes):
                self._responses.reply(call, outcome.revision, body)  # type: ignore[union-attr]
            else:
                call.fail(body.code, body.message)

        if len(call.message) > self._node.limits.max_request_bytes:
            respond(rpc_errors.REQUEST_TOO_LARGE)
        elif self._responses.reject_without_leader(call):
            return
        elif self._authenticator.needs_check(call):
            self._authenticator.identify(call, submit)
        else:
            submit(ANONYMOUS)

    def list(self, call: UnaryCall) -> None:
        """List the state machines that are active, and those whose classes this member has."""
        active = stored_schemas(self._node.machine.custom.groups)
        machines = [self._describe(name, active.get(name)) for name in {**self._definitions, **active}]
        body = rpc.ListMachinesResponse(machines=machines).SerializeToString()
        self._responses.reply(call, self._node.machine.revision, body)

    def _describe(self, name: str, active: Schema | None) -> rpc.MachineInfo:
        info, definition = (
            rpc.MachineInfo(name=name, active_version=active.version if active else 0),
            self._definitions.get(name),
        )
        if definition is not None:
            info.version, info.description = definition.schema.version, definition.description
            info.is_active = definition.schema == active
            if not info.is_active:
                info.problem = self._leader.rollout.problem(name) or (
                    definition.problem_with(active) if active else ""
                )
            for one in definition.methods.values():
                info.methods.add(
                    name=one.name, signature=one.signature, query=one.is_query, description=one.description
                )
        return info


def _calls(message: rpc.CallRequest | rpc.Calls, arguments: list[str]) -> Calls:
    session = message.session
    return Calls(
        message.machine, message.method, arguments, session.id, session.sequences[:], session.first_pending
    )


def _call_response(inline_failure: bool, response: Response) -> bytes | Failure:
    outcome = response.groups[0][0]
    if isinstance(outcome, bytes):
        return _RESULT + encode_varint(len(outcome)) + outcome
    return rpc.CallResponse(failure=outcome.to_message()).SerializeToString() if inline_failure else outcome


def _call_many_response(response: Response) -> bytes:
    message = rpc.CallManyResponse()
    for outcomes in response.groups:
        failures = [one.to_message(number) for number, one in enumerate(outcomes) if isinstance(one, Failure)]
        results = [b"" if isinstance(one, Failure) else one for one in outcomes] if failures else outcomes
        message.groups.add(results=results, failures=failures)  # protobuf decodes the UTF-8
    return message.SerializeToString()
