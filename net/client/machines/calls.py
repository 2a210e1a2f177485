"""Call a command or a query: encode its arguments, and decode its result or its error."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final

import msgspec

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError, Unavailable
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.calls.versions import OldResult
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.declare import Method
from tercet.net.statemachine.errors import NOT_ANNOUNCED, typed_error_of
from tercet.net.statemachine.evolution.conversion import Converter
from tercet.net.statemachine.evolution.schema import Migration, last_version
from tercet.net.values.arguments import (
    arguments_to_json,
    arguments_to_stable_json,
    encode_arguments,
    json_decoder_for,
)
from tercet.net.values.call_types import CallTypes, reduced
from tercet.net.values.codec import to_json
from tercet.net.values.names import misreading
from tercet.net.values.parts import has_non_finite
from tercet.net.values.passed_on import FILLED, types_to_describe
from tercet.net.values.shape import Shape
from tercet.net.values.unknown_attributes import without_unknown_attributes

from ..holding.attempt import Attempt
from ..holding.conflict import Conflict
from ..holding.handle import LockHandle
from ..rpc.batcher import Target
from ..rpc.client import RpcClient
from ..rpc.encoding import decode
from ..rpc.errors import SessionExpired, Unreachable, rpc_error
from .method_rejections import raise_for_method

#: Once a member has asked for the types of a method, its calls describe them for this long.
_DESCRIBED_SECONDS: Final = 60  # Fixed: it is no timeout.
_ENDED_ATTEMPT_ADVICE: Final = (
    ": the job's attempt has ended. If the task itself has deleted its job, nothing retries its later steps."
    " Make this call before the command that deletes the job, or let that command add another job that makes"
    " it. If the call may be lost or late, pass held=tercet.UNFENCED"
)


async def call_machine(
    client: RpcClient,
    method: Method[..., Any] | str,
    args: Sequence[Any],
    named: Mapping[str, Any],
    *,
    held: LockHandle | None = None,
    idempotency_key: str | None = None,
    serializable: bool = False,
) -> Any:
    """Call a command or a query, and return its result. This implements ``Client.call``.

    Args:
        method: The method of a class, whose declared types encode the arguments and decode the result. Or its
            name as ``machine.method``, in which case the result consists of plain JSON values.
        args: The positional arguments.
        named: The keyword arguments.

    Raises:
        Unreachable: No majority has started with the class yet. The caller can retry.
    """
    if isinstance(held, Attempt):
        machine = method.machine if isinstance(method, Method) else method.partition(".")[0]
        if machine != held.machine:
            raise TypeError(
                f"the held of a job protects only commands of {held.machine}, not of {machine}: pass"
                " held=tercet.UNFENCED if the command may apply after a takeover"
            )
    options = None
    if held is not None or idempotency_key is not None or serializable:
        options = _options(held, idempotency_key, serializable)

    is_keyed = idempotency_key is not None
    if isinstance(method, Method):
        # The cluster compares the calls with one idempotency key, so their encoding must be stable.
        arguments = encode_arguments(method.function, args, named, sort_sets=is_keyed)
        targets = _targets_of(method.owner, method.name)
        if FILLED.get() is not None and not method.is_query:
            types = definition_of(method.owner).methods[method.name].types
            targets = _with_types(targets[0], types_to_describe(types, args, named))
        send = partial(_send_typed, client, method, targets, arguments, options)
    else:
        send = partial(_send_by_name, client, method, args, named, options, is_keyed=is_keyed)
    try:
        outcome = await (send() if held is None else held.fenced_call(send))
        needs_types = not isinstance(outcome, str) and outcome.cause == rpc.CallFailure.TYPES_NEEDED
        if needs_types and isinstance(method, Method):
            target, _ = targets
            client.commands.described_until[target] = client.world.clock.monotonic() + _DESCRIBED_SECONDS
            outcome = await (send() if held is None else held.fenced_call(send))
    except RpcRejected as error:
        if error.code == Status.FAILED_PRECONDITION and NOT_ANNOUNCED in error.message:
            raise Unreachable(error.message) from error
        raise
    if isinstance(outcome, str):
        return _decode_result(method, outcome)

    if outcome.cause == rpc.CallFailure.OTHER_VERSION:
        raise Unavailable(outcome.message)
    if outcome.cause == rpc.CallFailure.OLD_RESULT and isinstance(method, Method):
        return _convert_result(method, msgspec.json.decode(outcome.exception, type=OldResult))
    if held is not None and outcome.cause == rpc.CallFailure.NOT_HELD:
        advice = _ENDED_ATTEMPT_ADVICE if isinstance(held, Attempt) else ""
        raise Conflict(f"{decode(held.key)!r} is no longer held at revision {held.revision}{advice}")
    # The class of an error that the method has raised may be found in the method's module.
    module = method.function.__module__ if isinstance(method, Method) else ""
    typed_error = typed_error_of(outcome, module)
    failure = typed_error or rpc_error(outcome.code, client.complete_advice(outcome.message))
    if outcome.code == Status.FAILED_PRECONDITION and outcome.cause == rpc.CallFailure.REJECTED:
        raise_for_method(failure)
    raise failure


def _send_typed(
    client: RpcClient,
    method: Method[..., Any],
    targets: tuple[Target, Target],
    arguments: str,
    options: rpc.CallRequest | None,
) -> Awaitable[str | rpc.CallFailure]:
    """Return the call with JSON ``arguments``, which gives JSON or a failure."""
    target, described_target = targets
    described_until = client.commands.described_until
    if described_until and target in described_until:
        if client.world.clock.monotonic() < described_until[target]:
            target = described_target
        else:
            del described_until[target]
    if method.is_query:
        return client.commands.query(target, arguments, options)
    return client.commands.call(target, arguments, options)


@lru_cache(1024)
def _targets_of(machine: Any, method: str) -> tuple[Target, Target]:
    """Return a method with only the digest of its types, and also with their description."""
    definition = definition_of(machine)
    converted_at = last_version(definition.conversions_of.get(method, ()))
    target = Target(definition.name, method, definition.schema.version, converted_at)
    return _with_types(target, definition.methods[method].types)


def _with_types(target: Target, types: CallTypes) -> tuple[Target, Target]:
    target = target._replace(types_digest=types.digest)
    return target, target._replace(types=types.encoded)


def _send_by_name(
    client: RpcClient,
    name: str,
    args: Sequence[Any],
    named: Mapping[str, Any],
    options: rpc.CallRequest | None,
    *,
    is_keyed: bool,
) -> Awaitable[str | rpc.CallFailure]:
    """Like ``_send_typed``, for a ``name`` such as "counter.add" and arguments that are plain JSON values."""
    machine, _, method = name.partition(".")
    if args and named:
        raise TypeError(f"{name}: pass the arguments either all by name or all by position")
    encode = arguments_to_stable_json if is_keyed else arguments_to_json
    arguments = encode(named or args).decode()
    if "null" in arguments and has_non_finite(named or args):
        raise TypeError(
            f"{name}: JSON cannot hold NaN or infinity, and would send null: pass None or a number"
        )
    if options is not None and options.serializable:
        # The cluster rejects a command with this option, so a retry needs no session.
        return client.commands.query(Target(machine, method), arguments, options)
    # Without a key or a lock, the method may be a query. A batch would give that a needless log entry.
    return client.commands.call(Target(machine, method), arguments, options, batch=options is not None)


def _decode_result(method: Method[..., Any] | str, result_json: str) -> Any:
    """Return a result as the method's declared type, or as plain JSON values if ``method`` is a name."""
    if not isinstance(method, Method):
        return msgspec.json.decode(result_json)
    decode_result = json_decoder_for(method.function, "return")
    try:
        return decode_result(result_json)
    except msgspec.ValidationError:
        shape = definition_of(method.owner).methods[method.name].types.description.result
    try:
        return decode_result(with_known_attributes(result_json, shape))
    except msgspec.ValidationError as problem:
        raise _unreadable_result(method, problem) from None


def with_known_attributes(text: str, shape: Shape) -> bytes:
    """Return the JSON of a result or an event without the attributes that another release has added."""
    return to_json(without_unknown_attributes(msgspec.json.decode(text), shape))


def _convert_result(method: Method[..., Any], old: OldResult) -> Any:
    """Return a result of an earlier version as the method's declared type.

    Raises:
        SessionExpired: The caller's class has dropped a conversion that the result needs.
        OutcomeUnknown: A conversion has failed, or a part without one has another type.
    """
    definition = definition_of(method.owner)
    for version, name in old.conversions:
        if (version, name) not in definition.conversions_of.get(method.name, ()):
            raise SessionExpired(
                f"{method.machine}.{method.name} was applied under version {old.version}, but this program "
                f"lacks the conversion {name} to version {version}: read the state to learn its result"
            )
    shape = definition.shape(definition.methods[method.name].result_type)
    migration = Migration(definition.schema.version, shape.with_conversions_after(old.version))
    if reason := misreading("the result", old.shape, reduced(migration.shape)):
        raise _unreadable_result(method, reason)
    converter = Converter([migration], definition.conversions, is_json=True)
    try:
        result = converter.apply(old.version, msgspec.json.decode(old.result))
    except TypeError as problem:
        raise _unreadable_result(method, problem) from problem
    return _decode_result(method, msgspec.json.encode(result).decode())


def _unreadable_result(method: Method[..., Any], problem: object) -> TercetError:
    """Return the error for a result of another type: definite for a query, but not for a command."""
    name = f"{method.machine}.{method.name}"
    cause = f"does not have the type that this program declares: {problem}. It comes from another release"
    if method.is_query:
        return Rejected(f"the result of {name} {cause}")
    return OutcomeUnknown(f"{name} was applied, but its result {cause}")


def _options(held: LockHandle | None, idempotency_key: str | None, serializable: bool) -> rpc.CallRequest:
    """Validate the options of a call, and return them as fields to merge into its request."""
    if idempotency_key is not None and not isinstance(idempotency_key, str):
        raise TypeError(f"idempotency_key must be a str, got {idempotency_key!r}")
    if idempotency_key == "":
        raise ValueError("idempotency_key must not be empty; pass None for a call without a key")
    return rpc.CallRequest(
        held=None if held is None else encode_held(held),
        idempotency_key=idempotency_key or "",
        serializable=serializable,
    )


def encode_held(held: LockHandle) -> rpc.Held:
    """Return the fence of a request."""
    fence = held.fence
    return rpc.Held(key=fence.key, create_revision=fence.create_revision, lease=fence.lease_id)
