"""Check sessions, idempotency keys and fenced calls, up to and beyond their limits.

Unlike the public client, raw requests choose their sequence numbers and show the revision of a command.
The result of ``Gate.enter`` names the previous run of the same call, so a second run shows in one response.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from msgspec import msgpack

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.errors import SessionExpired
from tercet.net.statemachine import idempotency, sessions
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.table import Table

from ..base import FeatureClient, Indeterminate
from .requests import TIME_WAS_RESET, auth_status, call, expect, export, retry, unique_number

__all__ = [
    "UNREACHED",
    "Gate",
    "check_fencing",
    "check_for_user",
    "check_keys",
    "check_session",
    "has_elapsed",
]

_Failure: Final = rpc.CallFailure
#: A run reaches no limit on a number of items or bytes above this.
UNREACHED: Final = 5000
_SIZES: Final = (0, 0, 0, 200, 600)
_DELAYS: Final = (0.0, 0.0005, 0.002)
_LATE_DELAY: Final = 0.05


@dataclass
class Ticket:
    """An argument whose caller may omit an attribute."""

    token: int
    priority: int = 5


class Gate(StateMachine):
    """Numbers its calls."""

    serial: int = 0
    runs: Table[int, tuple[int, float]]

    @command
    def enter(self, token: int, size: int = 0, tags: tuple[set[int], ...] = ()) -> list[Any]:
        """Return the token, the serial number and time of this and the previous run, and ``size`` bytes."""
        if size < 0:
            raise Rejected(f"at {self.now()}") if size == -1 else ValueError(size)
        self.serial += 1
        previous, self.runs[token] = self.runs.get(token, ()), (self.serial, self.now())
        return [token, list(self.runs[token]), list(previous), "x" * size]

    @command
    def time(self) -> float:
        """Return the replicated time."""
        return self.now()

    @query
    def serials(self, tokens: list[int]) -> list[int]:
        """Return the serial number of each token's last run; 0 if it has none."""
        return [self.runs.get(token, (0,))[0] for token in tokens]

    @query
    def echo(self, ticket: Ticket) -> Ticket:
        """Return the argument."""
        return ticket

    @query
    def forbidden(self) -> float:
        """Fail, because a query has no time."""
        return self.now()


def _enter(arguments: object, **fields: Any) -> rpc.CallRequest:
    text = json.dumps(arguments)
    return rpc.CallRequest(machine="gate", method="enter", arguments=text, inline_failure=True, **fields)


async def check_for_user(feature: FeatureClient, auth: object, holds: bool, text: str) -> None:
    """Check a condition that fails if enabling or disabling authentication has changed the user."""
    if not holds:
        is_enabled, revision = await auth_status(feature)
        # After authentication was disabled, a member that lags still identifies the former user.
        if (is_enabled, revision) != auth or (not is_enabled and revision > 1):
            raise Indeterminate("the user may have changed")
    feature.check(holds, text, violates="exactly-once")


def has_elapsed(feature: FeatureClient, seconds: float, limit: float) -> bool:
    """Return whether a limit may have passed while the replicated time has advanced by ``seconds``."""
    return seconds >= limit - 1e-6 or TIME_WAS_RESET in feature.recorder.shared


def _may_forget_key(feature: FeatureClient, used: tuple[int, float], later: tuple[int, float]) -> bool:
    """Return whether an idempotency key may be dropped between two calls, given as (serial number, time)."""
    is_evicted = later[0] - used[0] > idempotency.KEYS_MAX
    return is_evicted or has_elapsed(feature, later[1] - used[1], idempotency.RETENTION_SECONDS)


async def check_session(feature: FeatureClient) -> None:
    """Send overlapping batches in one session. The deferred check repeats them, often to another leader."""
    rng, auth = feature.rng, await auth_status(feature)
    used = await call(feature, Gate.time)
    opened = await expect(feature, "OpenSession", _enter([]))
    calls = [(unique_number(feature), rng.choice((*_SIZES, -1))) for _ in range(8)]
    outcomes: dict[int, str] = {}
    serials: dict[int, int] = {}

    async def attempt(floor: int, sequences: list[int]) -> None:
        nonlocal used
        request, cut, used_before = rpc.CallManyRequest(), rng.randrange(len(sequences)), used
        groups = [part for part in (sequences[:cut], sequences[cut:]) if part]
        for part in groups:
            session = rpc.Session(id=opened.id, sequences=part, first_pending=floor)
            arguments = [json.dumps(calls[one]) for one in part]
            request.calls.add(machine="gate", method="enter", arguments=arguments, session=session)
        response = await retry(partial(expect, feature, "CallMany", request))
        counts = [len(one.results) for one in response.groups]
        feature.check_equal("the numbers of results", counts, list(map(len, groups)))
        has_expired = False
        for part, group in zip(groups, response.groups, strict=True):
            failures = {one.position: one for one in group.failures}
            for position, (sequence, result) in enumerate(zip(part, group.results, strict=True)):
                failure = failures.get(position, _Failure())
                if failure.cause == _Failure.SESSION_EXPIRED:
                    has_expired |= sequence >= floor
                elif failure.cause == _Failure.RESULT_DROPPED:
                    is_limited = min(sessions.ROW_BYTES_MAX, sessions.RESULT_BYTES_MAX) < UNREACHED
                    feature.check(is_limited, "a session has dropped a result below its limits")
                elif failure.code != Status.RESOURCE_EXHAUSTED:
                    outcome, what = result or failure.message, f"call {sequence} of a session"
                    feature.check_equal(what, outcome, outcomes.setdefault(sequence, outcome))
                    feature.check(bool(result) == (calls[sequence][1] >= 0), f"{what} returned {outcome}")
                    if result:
                        token, (serials[token], time), previous, padding = json.loads(result)
                        feature.check(not previous, f"{what} ran twice", violates="exactly-once")
                        feature.check_equal(what, (token, len(padding)), calls[sequence])
                        used = max(used, time)
        if has_expired and min(sessions.SESSIONS_MAX, sessions.COMMANDS_PER_SESSION_MAX) > UNREACHED:
            idle = await call(feature, Gate.time) - used_before
            is_idle = has_elapsed(feature, idle, sessions.IDLE_SECONDS)
            await check_for_user(feature, auth, is_idle, f"a session expired after {idle:.3f} s")

    floors = sorted(rng.choices(range(5), k=2))
    for floor in floors:
        batches = [rng.sample(range(floor + 4), rng.randrange(1, 5)) for _ in range(2)]
        await feature.concurrently(*(partial(attempt, floor, one) for one in batches))

    async def repeat() -> None:
        for _ in range(2):  # the first batch can make the session forget its oldest commands
            await attempt(floors[-1], list(range(len(calls))))
        found = await call(feature, Gate.serials, list(serials))
        feature.check_equal("the last runs of a session's calls", found, list(serials.values()))

    feature.deferred_check = repeat


async def check_keys(feature: FeatureClient) -> None:
    """Use a few idempotency keys repeatedly, with equal arguments in different forms."""
    rng, auth = feature.rng, await auth_status(feature)
    sizes = {unique_number(feature): rng.choice(_SIZES) for _ in range(3)}

    async def attempt(token: int) -> None:
        size = sizes[token]
        send = rng.choice((
            partial(feature.db.call, Gate.enter, token=token, size=size, tags=({8, 0},)),
            partial(feature.db.call, "gate.enter", tags=[{0, 8}], size=size, token=token),
        ))  # fmt: skip

        async def enter() -> Any:
            try:
                return await send(idempotency_key=str(token))
            except SessionExpired as error:
                if error.__cause__ is not None:  # the client has retried, so its session may be the cause
                    raise
                return None

        result = await retry(partial(feature.expect_ok, "enter", enter, value=token))
        if result is None:
            is_limited = size > sessions.ROW_BYTES_MAX or idempotency.OUTCOME_BYTES_MAX < UNREACHED
            feature.check(is_limited, "an idempotency key has lost its outcome below its limits")
            return
        found, (serial, time), previous, padding = result
        feature.check_equal("the result for an idempotency key", (found, len(padding)), (token, size))
        if previous:
            text = f"a call with an idempotency key ran as {previous} and again as {[serial, time]}"
            await check_for_user(feature, auth, _may_forget_key(feature, previous, (serial, time)), text)

    async def repeat() -> None:
        await feature.concurrently(*(partial(attempt, one) for one in rng.choices(list(sizes), k=3)))
        await _check_stored_keys(feature)

    feature.deferred_check = repeat
    await feature.concurrently(*(partial(attempt, one) for one in rng.choices(list(sizes), k=4)))
    if idempotency.KEYS_MAX > UNREACHED:  # a rejection uses up a key, but gets no serial number
        await _check_failed_keys(feature, auth)


async def _call_inline(feature: FeatureClient, request: rpc.CallRequest) -> Any:
    response = await expect(feature, "Call", request)
    if response.failure.code == Status.RESOURCE_EXHAUSTED:
        raise Indeterminate(response.failure.message)
    return response


async def _check_failed_keys(feature: FeatureClient, auth: object) -> None:
    """Check that a rejection uses up a key, and that a bug in the method does not."""
    token, size = unique_number(feature), feature.rng.choice((-1, -2))
    began = await call(feature, Gate.time)
    await _call_inline(feature, _enter([token, size], idempotency_key=str(token)))
    other = await _call_inline(feature, _enter([token], idempotency_key=str(token)))
    text = f"after a failure of the kind {size}, other arguments for its idempotency key returned {other}"
    if other.result and size == -1:
        is_old = has_elapsed(feature, json.loads(other.result)[1][1] - began, idempotency.RETENTION_SECONDS)
        await check_for_user(feature, auth, is_old, text)
    else:
        feature.check(other.failure.code == (Status.INVALID_ARGUMENT if size == -1 else Status.OK), text)


async def _check_stored_keys(feature: FeatureClient) -> None:
    """Compare the totals and the index of the idempotency keys with their records."""
    rows = (await export(feature, "gate")).rows
    records = {row.key: msgpack.decode(row.value) for row in rows if row.group == "/keys"}
    index = {row.value: row.key for row in rows if row.group == "/key-index"}
    feature.check_equal("the index of the keys", index, {key: one[0] for key, one in records.items()})
    for user in (row for row in rows if row.group == "/key-users"):
        first, _, end, total = msgpack.decode(user.value)
        outcomes = [one[-1] or b"" for key, one in records.items() if key.startswith(user.key)]
        size = sum(len(one if isinstance(one, bytes) else one[1]) for one in outcomes)
        feature.check_equal("the number and size of the keys", (end - first, total), (len(outcomes), size))
        fits = len(outcomes) <= idempotency.KEYS_MAX and size <= idempotency.OUTCOME_BYTES_MAX
        feature.check(fits, f"{len(outcomes)} idempotency keys with {size} bytes exceed their limits")


async def check_fencing(feature: FeatureClient, late_fraction: float = 0.5) -> None:
    """Delete a lock at about the time of a call that depends on it, and of one that does not.

    Args:
        late_fraction: The probability of a delay that lets the call win. The deletion wins most close races.
    """
    client, name, token = feature.client, feature.name(), unique_number(feature)
    auth = await auth_status(feature)
    put = await feature.expect_ok("put", partial(client.put, name.encode(), b""), key=name)
    held = rpc.Held(key=name.encode(), create_revision=put.header.revision)
    request = _enter([token], held=held, idempotency_key=name)
    responses: dict[str, Any] = {}

    async def soon(what: str, action: Any, *arguments: Any) -> None:
        is_late = what == "delete" and feature.rng.random() < late_fraction
        await feature.clock.sleep(_LATE_DELAY if is_late else feature.rng.choice(_DELAYS))
        responses[what] = await action(*arguments)

    await feature.concurrently(
        partial(soon, "fenced", _call_inline, feature, request),
        partial(soon, "other", _call_inline, feature, _enter([unique_number(feature)])),
        partial(soon, "delete", feature.expect_ok, "delete", partial(client.delete, name.encode())),
    )
    other, fenced, lost = responses["other"], responses["fenced"], responses["delete"].header.revision
    feature.check(bool(other.result) and not json.loads(other.result)[2], f"an unfenced call got {other}")
    if feature.rng.random() < 0.5:  # another holder has the same key
        await feature.expect_ok("put", partial(client.put, name.encode(), b""), key=name)
    again, serial = await retry(partial(_call_inline, feature, request)), 0
    if fenced.result:
        applied, (serial, time) = fenced.header.revision, json.loads(fenced.result)[1]
        text = f"a fenced command was applied at revision {applied}, but its lock was lost at {lost}"
        feature.check(applied < lost, text, violates="fencing")
        if again.failure.cause == _Failure.NOT_HELD:
            later = await _call_inline(feature, _enter([unique_number(feature)]))
            feature.check(bool(later.result), f"an unfenced call got {later}")
            is_forgotten = _may_forget_key(feature, (serial, time), json.loads(later.result)[1])
            text = "the retry of an applied fenced call was rejected"
            await check_for_user(feature, auth, is_forgotten, text)
    else:
        feature.check_equal("the failure of a fenced call", fenced.failure.cause, _Failure.NOT_HELD)
    is_stale = feature.rng.random() < 0.3
    read = partial(feature.db.call, Gate.serials, [token], serializable=is_stale)
    (found,) = await feature.expect_ok("serials", read)
    text = f"a fenced call has the serial number {found}, but its response says {serial}"
    feature.check(found == serial or (is_stale and not found), text, violates="fencing")
