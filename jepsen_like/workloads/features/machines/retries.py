"""Check sessions, idempotency keys and fenced calls, up to and beyond their limits.

Unlike the public client, raw requests choose their sequence numbers and show the revision of a command.
The result of ``Gate.enter`` names the previous run of the same call, so a second run shows in one response.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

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
from .requests import TIME_WAS_RESET, AuthStatus, auth_status, call, expect, export, retry, unique_number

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
#: Special values of ``size``, which make ``Gate.enter`` raise ``Rejected`` and an undeclared exception.
_REJECT: Final = -1
_CRASH: Final = -2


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
        if size == _REJECT:
            raise Rejected(f"at {self.now()}")
        if size < 0:
            raise ValueError(size)
        self.serial += 1
        previous = self._record_run(token)
        return [token, list(self.runs[token]), list(previous), "x" * size]

    @command
    def time(self) -> float:
        """Return the replicated time."""
        return self.now()

    @query
    def serials(self, tokens: list[int]) -> list[int]:
        """Return the serial number of each token's last run; 0 if it has none."""
        return [self.runs[token][0] if token in self.runs else 0 for token in tokens]

    @query
    def echo(self, ticket: Ticket) -> Ticket:
        """Return the argument."""
        return ticket

    @query
    def forbidden(self) -> float:
        """Fail, because a query has no time."""
        return self.now()

    def _record_run(self, token: int) -> tuple[float, ...]:
        """Store the serial number and time of this run. Return those of the token's previous run, or ()."""
        previous = self.runs.get(token, ())
        self.runs[token] = (self.serial, self.now())
        return previous


#: A limit on items or bytes above this is too high for any run to reach. A run may lower a limit below it.
UNREACHED: Final = 5000
_SIZES: Final = (0, 0, 0, 200, 600)  # of the padding in a result
_DELAYS: Final = (0.0, 0.0005, 0.002)  # seconds before each request of a race
_LATE_DELAY: Final = 0.05
_NEVER_RAN: Final = 0  # the serial number that ``Gate.serials`` returns for a token without a run
_SESSION_CALLS: Final = 8
_WINDOW: Final = 4  # a batch has sequence numbers below its ``first_pending`` plus this


class _Run(NamedTuple):
    """One execution of ``Gate.enter``: its serial number among all executions, and its replicated time."""

    serial: int
    time: float


class _EnterArguments(NamedTuple):
    """The arguments of ``Gate.enter``. The token is unique, and identifies the call."""

    token: int
    size: int


class _EnterResult(NamedTuple):
    """The result of ``Gate.enter``."""

    token: int
    run: _Run
    previous_run: _Run | None  # an earlier execution with the same token
    size: int  # of the padding


def _parse_result(result: list[Any]) -> _EnterResult:
    """Convert the list that ``Gate.enter`` returns."""
    token, run, previous, padding = result
    previous_run = _Run(*previous) if previous else None
    return _EnterResult(token, _Run(*run), previous_run, len(padding))


def _result_of(response: rpc.CallResponse) -> _EnterResult:
    """Return the result in the response to a successful call of ``Gate.enter``."""
    return _parse_result(json.loads(response.result))


def _enter_request(arguments: object, **fields: Any) -> rpc.CallRequest:
    """Return a request for ``Gate.enter`` whose failure is reported in the response, not as an RPC error."""
    text = json.dumps(arguments)
    return rpc.CallRequest(machine="gate", method="enter", arguments=text, inline_failure=True, **fields)


async def check_for_user(feature: FeatureClient, auth: AuthStatus, holds: bool, text: str) -> None:
    """Check an exactly-once condition that needs to hold only if all calls came from the same user.

    Sessions and idempotency keys belong to a user, and enabling or disabling authentication changes the user.

    Args:
        auth: The state of authentication before the first call.

    Raises:
        Indeterminate: The condition does not hold, but the user may have changed.
    """
    if not holds:
        current = await auth_status(feature)
        # After authentication was disabled, a member that lags still identifies the former user.
        # A revision above 1 shows that authentication has been configured at some time.
        may_have_been_disabled = not current.is_enabled and current.revision > 1
        if current != auth or may_have_been_disabled:
            raise Indeterminate("the user may have changed")
    feature.check(holds, text, violates="exactly-once")


def has_elapsed(feature: FeatureClient, seconds: float, limit: float) -> bool:
    """Return whether a limit may have passed while the replicated time has advanced by ``seconds``."""
    return seconds >= limit - 1e-6 or TIME_WAS_RESET in feature.recorder.shared


def _may_forget_key(feature: FeatureClient, first_use: _Run, later: _Run) -> bool:
    """Return whether the limit on keys or their retention lets a key be dropped between two executions."""
    may_be_evicted = later.serial - first_use.serial > idempotency.KEYS_MAX
    may_have_expired = has_elapsed(feature, later.time - first_use.time, idempotency.RETENTION_SECONDS)
    return may_be_evicted or may_have_expired


async def check_session(feature: FeatureClient) -> None:
    """Send overlapping batches in one session. The deferred check repeats them, often to another leader."""
    rng = feature.rng
    # If the session expires, these two show whether a change of the user or the idle time can explain it.
    auth = await auth_status(feature)
    opened_at = await call(feature, Gate.time)
    opened = await expect(feature, "OpenSession", _enter_request(arguments=[]))
    session = _Session(feature, auth, opened.id, opened_at)
    # Two rounds of two concurrent batches. A client's ``first_pending`` never decreases.
    first_pendings = sorted(rng.choices(range(_SESSION_CALLS - _WINDOW + 1), k=2))
    for first_pending in first_pendings:
        senders = []
        for _ in range(2):
            batch_size = rng.randint(1, _WINDOW)
            # The batches overlap, and may include calls below ``first_pending``, as a delayed request would.
            sequences = rng.sample(range(first_pending + _WINDOW), batch_size)
            senders.append(partial(session.send_batch, first_pending, sequences))
        await feature.concurrently(*senders)
    feature.deferred_check = partial(session.repeat_all, first_pendings[-1])


class _Session:
    """A session with a fixed list of calls. However often a call is sent, it must have one outcome.

    Each call runs ``Gate.enter``, and has a sequence number by which the cluster recognizes a retry. A
    request consists of groups of calls. Its ``first_pending`` is the lowest sequence number whose outcome the
    client still needs. A run may lower the limits in ``sessions``; one above ``UNREACHED`` is never reached.
    """

    def __init__(self, feature: FeatureClient, auth: AuthStatus, session_id: int, opened_at: float) -> None:
        self.feature = feature
        self.auth = auth  # from before the session was opened
        self.id = session_id
        self.used_at = opened_at  # the latest replicated time at which the session is known to have been used
        # By sequence number.
        self.calls = [
            _EnterArguments(token=unique_number(feature), size=feature.rng.choice((*_SIZES, _REJECT)))
            for _ in range(_SESSION_CALLS)
        ]
        self.outcomes: dict[int, str] = {}  # by sequence number, the first result or error message
        self.serials: dict[int, int] = {}  # by token, the serial number in the result

    async def send_batch(self, first_pending: int, sequences: list[int]) -> None:
        """Send the calls with these sequence numbers in one request, in one or two groups, and check them.

        Args:
            first_pending: The session may forget the calls with lower sequence numbers.
        """
        feature = self.feature
        # Concurrent batches advance ``used_at``, but only an earlier use can have kept the session alive.
        used_before = self.used_at
        cut = feature.rng.randrange(len(sequences))
        groups = [sequences[:cut], sequences[cut:]] if cut > 0 else [sequences]
        response = await retry(partial(expect, feature, "CallMany", self._request(first_pending, groups)))
        result_counts = [len(outcomes.results) for outcomes in response.groups]
        feature.check_equal("the numbers of results", result_counts, [len(group) for group in groups])
        expired: list[int] = []
        for group, outcomes in zip(groups, response.groups, strict=True):
            self._check_group(group, outcomes)
            for failure in outcomes.failures:
                if failure.cause == _Failure.SESSION_EXPIRED:
                    expired.append(group[failure.position])
        # The cluster may report any call below ``first_pending`` as expired. Any other call needs a reason.
        if any(sequence >= first_pending for sequence in expired):
            await self._check_expiry_is_justified(used_before)

    def _request(self, first_pending: int, groups: list[list[int]]) -> rpc.CallManyRequest:
        """Return the request for these groups of sequence numbers."""
        request = rpc.CallManyRequest()
        for group in groups:
            session = rpc.Session(id=self.id, sequences=group, first_pending=first_pending)
            arguments = [json.dumps(self.calls[sequence]) for sequence in group]
            request.calls.add(machine="gate", method="enter", arguments=arguments, session=session)
        return request

    def _check_group(self, sequences: list[int], outcomes: Any) -> None:
        """Check the outcomes of a group of calls, except for those whose session has expired."""
        failures = {failure.position: failure for failure in outcomes.failures}
        for position, sequence in enumerate(sequences):
            # A successful call has no failure. The empty message has the code OK and no cause.
            failure = failures.get(position, _Failure())
            if failure.cause == _Failure.SESSION_EXPIRED:
                continue
            if failure.cause == _Failure.RESULT_DROPPED:
                # The cluster knows that the call has run, but has not kept its result. Only a low limit
                # allows that.
                is_limited = min(sessions.ROW_BYTES_MAX, sessions.RESULT_BYTES_MAX) < UNREACHED
                self.feature.check(is_limited, "a session has dropped a result below its limits")
            elif failure.code != Status.RESOURCE_EXHAUSTED:  # a call that finds no space has no outcome yet
                self._check_outcome(sequence, outcomes.results[position], failure.message)

    def _check_outcome(self, sequence: int, result_json: str, error_message: str) -> None:
        """Check that a call has its earlier outcome, and ran once. ``result_json`` is "" if it failed."""
        feature = self.feature
        arguments = self.calls[sequence]
        what = f"call {sequence} of a session"
        outcome = result_json or error_message
        first_outcome = self.outcomes.setdefault(sequence, outcome)
        feature.check_equal(what, outcome, first_outcome)
        # The special size ``_REJECT`` makes the command raise ``Rejected``.
        must_succeed = arguments.size != _REJECT
        feature.check(bool(result_json) == must_succeed, f"{what} returned {outcome}")
        if result_json:
            result = _parse_result(json.loads(result_json))
            self.serials[result.token] = result.run.serial
            feature.check(result.previous_run is None, f"{what} ran twice", violates="exactly-once")
            feature.check_equal(what, (result.token, result.size), (arguments.token, arguments.size))
            self.used_at = max(self.used_at, result.run.time)

    async def _check_expiry_is_justified(self, used_at: float) -> None:
        """Check that the session has expired only at a limit, after its idle time, or for another user."""
        if min(sessions.SESSIONS_MAX, sessions.COMMANDS_PER_SESSION_MAX) <= UNREACHED:
            # This run has lowered a limit so far that the cluster may have evicted the session.
            return
        now = await call(self.feature, Gate.time)
        idle_seconds = now - used_at
        is_idle = has_elapsed(self.feature, idle_seconds, sessions.IDLE_SECONDS)
        await check_for_user(
            self.feature, self.auth, is_idle, f"a session expired after {idle_seconds:.3f} s"
        )

    async def repeat_all(self, first_pending: int) -> None:
        """Send all calls again, and check that none has run since the execution that its result names."""
        for _ in range(2):  # the first batch can make the session forget its oldest commands
            await self.send_batch(first_pending, list(range(_SESSION_CALLS)))
        stored_serials = await call(self.feature, Gate.serials, list(self.serials))
        what = "the last runs of a session's calls"
        self.feature.check_equal(what, stored_serials, list(self.serials.values()))


async def check_keys(feature: FeatureClient) -> None:
    """Use three idempotency keys repeatedly, now and in the deferred check. Each call must run only once."""
    rng = feature.rng
    auth = await auth_status(feature)
    sizes = {unique_number(feature): rng.choice(_SIZES) for _ in range(3)}  # by token, which is also the key

    async def call_concurrently(count: int) -> None:
        tokens = rng.choices(list(sizes), k=count)
        calls = [partial(_call_with_key, feature, auth, token, sizes[token]) for token in tokens]
        await feature.concurrently(*calls)

    async def repeat() -> None:
        await call_concurrently(3)
        await _check_stored_keys(feature)

    # The next iteration begins with this, often after a change of leader. It is set first, so that it also
    # runs if the calls below have an unknown outcome.
    feature.deferred_check = repeat
    # Four calls with three keys use at least one key twice.
    await call_concurrently(4)
    # A rejection uses up a key but gets no serial number, so ``_may_forget_key`` would miss an eviction.
    # So check failing calls only if the limit on keys is too high for this run to reach.
    if idempotency.KEYS_MAX > UNREACHED:
        await _check_failed_keys(feature, auth)


async def _call_with_key(feature: FeatureClient, auth: AuthStatus, token: int, size: int) -> None:
    """Call ``Gate.enter`` with its token as the idempotency key, and check that it does not run again."""
    # The cluster must recognize the arguments of these two forms as equal.
    # They differ in the order of the keywords and of the set's elements, and in the type of the sequence.
    by_method = partial(feature.db.call, Gate.enter, token=token, size=size, tags=({8, 0},))
    by_name = partial(feature.db.call, "gate.enter", tags=[{0, 8}], size=size, token=token)
    send = feature.rng.choice((by_method, by_name))

    async def enter() -> Any:
        """Return the result, or None if the cluster knows the key but has dropped its outcome."""
        try:
            return await send(idempotency_key=str(token))
        except SessionExpired as error:
            if error.__cause__ is not None:  # the client has retried, so its session may be the cause
                raise
            return None

    returned = await retry(partial(feature.expect_ok, "enter", enter, value=token))
    if returned is None:
        # The cluster may drop an outcome only if it is too large, or if this run has lowered the limit on
        # all stored outcomes so far that it can be reached.
        is_limited = size > sessions.ROW_BYTES_MAX or idempotency.OUTCOME_BYTES_MAX < UNREACHED
        feature.check(is_limited, "an idempotency key has lost its outcome below its limits")
        return
    result = _parse_result(returned)
    feature.check_equal("the result for an idempotency key", (result.token, result.size), (token, size))
    previous_run = result.previous_run
    if previous_run is not None:
        # The call has run twice. That is legal only if the cluster may have forgotten the key in between.
        text = f"a call with an idempotency key ran as {list(previous_run)} and again as {list(result.run)}"
        await check_for_user(feature, auth, _may_forget_key(feature, previous_run, result.run), text)


async def _call_inline(feature: FeatureClient, request: rpc.CallRequest) -> Any:
    """Return the response to a request from ``_enter_request``. A lack of space is ``Indeterminate``."""
    response = await expect(feature, "Call", request)
    if response.failure.code == Status.RESOURCE_EXHAUSTED:
        raise Indeterminate(response.failure.message)
    return response


async def _check_failed_keys(feature: FeatureClient, auth: AuthStatus) -> None:
    """Check that a rejection uses up an idempotency key, and that a bug in the method does not.

    After a call that fails in one of these ways, a call with other arguments uses the same key.
    """
    token = unique_number(feature)
    # As the argument ``size``, these two values make ``Gate.enter`` raise ``Rejected`` or ``ValueError``.
    failure_kind = feature.rng.choice((_REJECT, _CRASH))
    began_at = await call(feature, Gate.time)
    failing_call = _enter_request(_EnterArguments(token, size=failure_kind), idempotency_key=str(token))
    valid_call = _enter_request(arguments=[token], idempotency_key=str(token))
    await _call_inline(feature, failing_call)
    response = await _call_inline(feature, valid_call)
    text = (
        f"after a failure of the kind {failure_kind}, other arguments for its idempotency key "
        f"returned {response}"
    )
    if failure_kind == _CRASH:
        # The key is still unused, so the valid call must run.
        feature.check(response.failure.code == Status.OK, text)
    elif response.result:
        # The valid call has run, which is legal only if the key has expired between the two calls.
        elapsed = _result_of(response).run.time - began_at
        may_have_expired = has_elapsed(feature, elapsed, idempotency.RETENTION_SECONDS)
        await check_for_user(feature, auth, may_have_expired, text)
    else:
        # The key is in use with other arguments, which the cluster must report.
        feature.check(response.failure.code == Status.INVALID_ARGUMENT, text)


async def _check_stored_keys(feature: FeatureClient) -> None:
    """Check that the exported rows of the idempotency keys agree with each other.

    Each key has a record and a row in an index. Each user has a row with the totals of its keys.
    """
    exported = await export(feature, "gate")
    expected_index = {}
    outcome_sizes = {}
    for row in exported.rows:
        if row.group == "/keys":
            # A record begins with the key of its row in the index, and ends with the stored outcome.
            index_key, *_, outcome = msgpack.decode(row.value)
            expected_index[row.key] = index_key
            outcome_sizes[row.key] = _outcome_size(outcome)
    # A row of the index points back to the key of a record, so invert it for the comparison.
    index = {row.value: row.key for row in exported.rows if row.group == "/key-index"}
    feature.check_equal("the index of the keys", index, expected_index)
    for row in exported.rows:
        if row.group == "/key-users":
            # The key of a record starts with the key of its user's row.
            sizes = [size for key, size in outcome_sizes.items() if key.startswith(row.key)]
            _check_user_totals(feature, row.value, key_count=len(sizes), total_size=sum(sizes))


def _outcome_size(outcome: Any) -> int:
    """Return the bytes that a stored outcome counts for: a result, a failure, or None if it was dropped."""
    if not outcome:
        return 0
    if isinstance(outcome, bytes):
        return len(outcome)
    _code, failure_message, *_ = outcome
    return len(failure_message)


def _check_user_totals(feature: FeatureClient, user_row: bytes, key_count: int, total_size: int) -> None:
    """Check that a user's row agrees with the records of its keys, and that they are within the limits."""
    # A user's keys are numbered consecutively. Its row has that range, and the size of their outcomes.
    first_number, _first_with_outcome, end_number, stored_size = msgpack.decode(user_row)
    stored_totals = (end_number - first_number, stored_size)
    feature.check_equal("the number and size of the keys", stored_totals, (key_count, total_size))
    fits = key_count <= idempotency.KEYS_MAX and total_size <= idempotency.OUTCOME_BYTES_MAX
    feature.check(fits, f"{key_count} idempotency keys with {total_size} bytes exceed their limits")


async def check_fencing(feature: FeatureClient, late_fraction: float = 0.5) -> None:
    """Delete a lock at about the time of a call that depends on it, and check that call and its retry.

    Args:
        late_fraction: The probability of a delay that lets the call win. The deletion wins most close races.
    """
    lock = feature.name()
    token = unique_number(feature)
    auth = await auth_status(feature)
    create_lock = partial(feature.client.put, lock.encode(), b"")
    put = await feature.expect_ok("put", create_lock, key=lock)
    # A fenced call names a lock by its key and creation revision. It may run only while that key exists.
    held = rpc.Held(key=lock.encode(), create_revision=put.header.revision)
    request = _enter_request([token], held=held, idempotency_key=lock)

    response, lost_at = await _race_with_deletion(feature, request, late_fraction)
    if feature.rng.random() < 0.5:  # another holder has the same key
        await feature.expect_ok("put", create_lock, key=lock)
    retry_response = await retry(partial(_call_inline, feature, request))

    if response.result:
        # The call has won the race, so it must have been applied before the deletion.
        run = _result_of(response).run
        applied_at = response.header.revision
        text = f"a fenced command was applied at revision {applied_at}, but its lock was lost at {lost_at}"
        feature.check(applied_at < lost_at, text, violates="fencing")
        # The retry should return the stored outcome, although the lock is gone. It may fail for the lock only
        # if the cluster has forgotten the idempotency key.
        if retry_response.failure.cause == _Failure.NOT_HELD:
            await _check_key_may_be_forgotten(feature, auth, run)
        await _check_stored_serial(feature, token, expected=run.serial)
    else:
        # The deletion has won, so neither the call nor its retry may have run.
        feature.check_equal("the failure of a fenced call", response.failure.cause, _Failure.NOT_HELD)
        await _check_stored_serial(feature, token, expected=_NEVER_RAN)


async def _race_with_deletion(
    feature: FeatureClient, fenced: rpc.CallRequest, late_fraction: float
) -> tuple[Any, int]:
    """Send a fenced call, an unfenced call and the deletion of the lock at about the same time.

    ``fenced`` is a call that may run only while its lock exists. ``late_fraction`` is the probability that
    the deletion is delayed long enough for that call to win.

    Returns:
        The response to the fenced call, and the revision of the deletion.
    """
    rng = feature.rng
    unfenced = _enter_request([unique_number(feature)])
    responses: dict[str, Any] = {}

    async def call_soon(name: str, request: rpc.CallRequest) -> None:
        await feature.clock.sleep(rng.choice(_DELAYS))
        responses[name] = await _call_inline(feature, request)

    async def delete_soon() -> None:
        is_late = rng.random() < late_fraction
        await feature.clock.sleep(_LATE_DELAY if is_late else rng.choice(_DELAYS))
        responses["delete"] = await feature.expect_ok(
            "delete", partial(feature.client.delete, fenced.held.key)
        )

    await feature.concurrently(
        partial(call_soon, "fenced", fenced), partial(call_soon, "unfenced", unfenced), delete_soon
    )
    # The unfenced call may share an entry with the fenced one, but must not fail or run again with it.
    response = responses["unfenced"]
    has_run_once = bool(response.result) and _result_of(response).previous_run is None
    feature.check(has_run_once, f"an unfenced call got {response}")
    return responses["fenced"], responses["delete"].header.revision


async def _check_key_may_be_forgotten(feature: FeatureClient, auth: AuthStatus, run: _Run) -> None:
    """Check that the retry of an applied fenced call was rejected only because its key may be gone."""
    response = await _call_inline(
        feature, _enter_request([unique_number(feature)])
    )  # shows the serial and time now
    feature.check(bool(response.result), f"an unfenced call got {response}")
    may_be_forgotten = _may_forget_key(feature, run, _result_of(response).run)
    await check_for_user(feature, auth, may_be_forgotten, "the retry of an applied fenced call was rejected")


async def _check_stored_serial(feature: FeatureClient, token: int, expected: int) -> None:
    """Check that the last run of a fenced call is the one in its response. It may be ``_NEVER_RAN``."""
    # A serializable query may read from a member that has not applied the call yet.
    may_be_stale = feature.rng.random() < 0.3
    read = partial(feature.db.call, Gate.serials, [token], serializable=may_be_stale)
    (stored,) = await feature.expect_ok("serials", read)
    text = f"a fenced call has the serial number {stored}, but its response says {expected}"
    feature.check(stored == expected or (may_be_stale and stored == _NEVER_RAN), text, violates="fencing")
