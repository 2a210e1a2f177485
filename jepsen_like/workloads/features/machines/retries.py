"""Check sessions, idempotency keys and fenced calls, up to and beyond their limits.

A client that has lost a response sends its call again. The cluster must recognize that retry, by the
session's sequence number or by the idempotency key, and return the stored outcome without running the call.

All checks call ``Gate.enter``, with a unique number, the token, that identifies the call. A run is one
execution of that command. Each run gets a serial number, and its result names the previous run with the same
token, so a second run shows in one response. A deferred check runs at the start of the next iteration.

Most checks send raw requests. Unlike the public client, those can choose their sequence numbers, and their
responses show the revision at which a command was applied.
"""

from __future__ import annotations

import json
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import msgpack

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.errors import SessionExpired, rpc_error
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.calls import idempotency, sessions
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.errors import IdempotencyKeyReused, typed_error_of
from tercet.net.statemachine.rows.table import Table
from tercet.sim.common.objects import ObjectId

from ..auth.model import AuthStatus
from ..base import FeatureClient, Indeterminate, retry_if_unknown
from .requests import auth_status, call, expect_ok, export, unique_number
from .retry_limits import check_unless_user_changed, is_lowered_in_this_run, may_have_expired

#: Special values of ``size``, which make ``Gate.enter`` raise ``Rejected`` and an undeclared exception.
_SIZE_THAT_REJECTS: Final = -1
_SIZE_THAT_CRASHES: Final = -2


class Gate(StateMachine):
    """Numbers its calls."""

    serial: int = 0
    runs: Table[int, tuple[int, float]]

    @command
    def enter(self, token: int, size: int = 0) -> list[Any]:
        """Return the token, the serial number and time of this and the previous run, and ``size`` bytes."""
        if size == _SIZE_THAT_REJECTS:
            raise Rejected(f"at {self.now()}")  # the time makes a second run distinguishable
        if size < 0:
            raise ValueError(size)
        self.serial += 1
        previous_run = self._record_run(token)
        this_run = self.runs[token]
        return [token, list(this_run), list(previous_run), "x" * size]

    @command
    def time(self) -> float:
        """Return the replicated time."""
        return self.now()

    @query
    def serials(self, tokens: list[int]) -> list[int]:
        """Return the serial number of each token's last run; 0 if it has none."""
        # An item of ``runs`` is a serial number and a time.
        return [self.runs[token][0] if token in self.runs else 0 for token in tokens]

    def _record_run(self, token: int) -> tuple[float, ...]:
        """Store the serial number and time of this run. Return those of the token's previous run, or ()."""
        previous = self.runs.get(token, ())
        self.runs[token] = (self.serial, self.now())
        return previous


_PADDING_SIZES: Final = (0, 0, 0, 200, 600)  # of a result; the larger ones reach lowered limits on bytes
_RACE_DELAYS_SECONDS: Final = (0.0, 0.0005, 0.002)  # before each request of a race
_LATE_DELAY_SECONDS: Final = 0.05  # long enough to lose a race
_NEVER_RAN: Final = 0  # the serial number that ``Gate.serials`` returns for a token without a run
_CALLS_PER_SESSION: Final = 8
_PENDING_CALLS_MAX: Final = 4  # the calls of a session whose outcomes its client awaits at one time


class _Execution(NamedTuple):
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
    run: _Execution
    previous_run: _Execution | None  # an earlier execution with the same token
    size: int  # of the padding


def _parse_enter_result(result: list[Any]) -> _EnterResult:
    """Convert the list that ``Gate.enter`` returns."""
    token, run, previous, padding = result
    previous_run = _Execution(*previous) if previous else None
    return _EnterResult(token, _Execution(*run), previous_run, len(padding))


def _enter_result_in(response: rpc.CallResponse) -> _EnterResult:
    """Return the result in the response to a successful call of ``Gate.enter``."""
    return _parse_enter_result(json.loads(response.result))


def _enter_request(arguments: object, **fields: Any) -> rpc.CallRequest:
    """Return a request for ``Gate.enter`` whose failure is reported in the response, not as an RPC error."""
    text = json.dumps(arguments)
    return rpc.CallRequest(machine="gate", method="enter", arguments=text, inline_failure=True, **fields)


async def _send_enter(feature: FeatureClient, request: rpc.CallRequest) -> Any:
    """Send a request from ``_enter_request``. Return its response, which has a ``result`` or a ``failure``.

    Raises:
        Indeterminate: The outcome is unknown, or the database is full. A full database is legal, but the
            check cannot go on, so its iteration ends.
    """
    response = await expect_ok(feature, "Call", request)
    if response.failure.code == Status.RESOURCE_EXHAUSTED:
        error = rpc_error(response.failure.code, response.failure.message)
        raise Indeterminate(error.message) from error
    return response


def _may_forget_key(feature: FeatureClient, first_use: _Execution, later: _Execution) -> bool:
    """Return whether the cluster may have dropped a key between its first use and a later run."""
    return may_have_expired(feature, age=later.time - first_use.time, lifetime=idempotency.RETENTION_SECONDS)


# -- sessions -------------------------------------------------------------------------------------


async def check_session(feature: FeatureClient) -> None:
    """Check that each call of a session runs once, although it is sent in several batches.

    The session has eight calls, numbered from 0. This sends two rounds of overlapping batches of them. The
    next iteration then sends all eight again, often to another leader.
    """
    feature.involve(ObjectId.machine(Gate.machine_name))
    session = await _open_session(feature)
    # In each round, the client awaits the outcomes of ``_PENDING_CALLS_MAX`` consecutive calls, from the
    # number ``first_pending`` on. That window must not extend beyond the session's last call.
    highest_first_pending = _CALLS_PER_SESSION - _PENDING_CALLS_MAX
    two_values = feature.rng.choices(range(highest_first_pending + 1), k=2)
    earlier, later = sorted(two_values)  # a client never lowers ``first_pending``
    await session.send_overlapping_batches(first_pending=earlier)
    await session.send_overlapping_batches(first_pending=later)
    feature.deferred_check = partial(session.resend_all_calls, first_pending=later)


async def _open_session(feature: FeatureClient) -> _Session:
    """Open a session, in which the cluster recognizes the retries of a call."""
    # A session may expire if it is idle for long, or if a change of authentication changes the client's user.
    # So first record that status and the replicated time, to check later whether an expiry is justified.
    auth_before = await auth_status(feature)
    opened_at = await call(feature, Gate.time)
    # The request names the first method that the session will call, but does not run it.
    opened = await expect_ok(feature, "OpenSession", _enter_request(arguments=[]))
    return _Session(feature, auth_before, opened.id, opened_at)


class _Session:
    """A session with a fixed list of calls. However often a call is sent, it must have one outcome.

    Each call runs ``Gate.enter``. Its index in the list is its sequence number, by which the cluster
    recognizes a retry. A batch is one request, which consists of groups of calls. Its ``first_pending`` is
    the lowest sequence number whose outcome the client still needs, so the cluster may forget lower ones.
    """

    def __init__(
        self, feature: FeatureClient, auth_before: AuthStatus, session_id: int, opened_at: float
    ) -> None:
        """Draw the calls of a session that was opened at the replicated time ``opened_at``."""
        self.feature = feature
        self.auth_before = auth_before  # read before the session was opened
        self.id = session_id
        feature.involve(ObjectId.session(session_id))
        self.last_used_at = opened_at  # the replicated time of the latest known use
        # Most calls return some padding, and a few raise ``Rejected``.
        self.call_arguments = [
            _EnterArguments(
                token=unique_number(feature), size=feature.rng.choice((*_PADDING_SIZES, _SIZE_THAT_REJECTS))
            )
            for _ in range(_CALLS_PER_SESSION)
        ]
        self.first_outcomes: dict[int, str] = {}  # the result or error message, by sequence number
        self.serial_by_token: dict[int, int] = {}  # from the results

    async def send_overlapping_batches(self, first_pending: int) -> None:
        """Send two random batches concurrently, so that a call often races with its own retry.

        This tests that the call still runs only once, and that both batches get the same outcome for it.
        """
        rng = self.feature.rng
        # The client has at most ``_PENDING_CALLS_MAX`` calls in flight, from ``first_pending`` on. Also
        # include the finished calls below it, because a delayed request could still contain them.
        started_calls = range(first_pending + _PENDING_CALLS_MAX)
        senders = []
        for _ in range(2):
            batch_size = rng.randint(1, _PENDING_CALLS_MAX)
            sequences = rng.sample(started_calls, batch_size)
            senders.append(partial(self._send_batch, first_pending, sequences))
        await self.feature.concurrently(*senders)

    async def resend_all_calls(self, first_pending: int) -> None:
        """Send all calls twice more, and check that the cluster has run none of them a second time."""
        all_calls = list(range(_CALLS_PER_SESSION))
        await self._send_batch(first_pending, all_calls)
        # A session remembers only its latest ``COMMANDS_PER_SESSION_MAX`` calls. If this run has lowered that
        # limit, the first batch has made the session forget some. The second batch must not run those again.
        await self._send_batch(first_pending, all_calls)
        tokens = list(self.serial_by_token)
        returned_serials = list(self.serial_by_token.values())
        stored_serials = await call(self.feature, Gate.serials, tokens)
        # Every run of a call gets a new serial number, so a second run would have changed the stored one.
        self.feature.check_equal("the last runs of a session's calls", stored_serials, returned_serials)

    async def _send_batch(self, first_pending: int, sequences: list[int]) -> None:
        """Send the calls with these sequence numbers in one request, and check the outcome of each."""
        feature = self.feature
        # If the response reports that the session has expired, the check below needs the session's last use
        # before this request. Save that time now, because a concurrent batch may advance it.
        used_before = self.last_used_at
        groups = self._split_into_groups(sequences)
        request = self._batch_request(first_pending, groups)
        response = await retry_if_unknown(partial(expect_ok, feature, "CallMany", request))

        result_counts = [len(outcomes.results) for outcomes in response.groups]
        feature.check_equal("the numbers of results", result_counts, [len(group) for group in groups])
        expired_sequences: list[int] = []
        for group, outcomes in zip(groups, response.groups, strict=True):
            self._check_group(group, outcomes)
            expired_sequences += _calls_failed_by_expiry(group, outcomes)
        # The client no longer needs the calls below ``first_pending``, so those may always expire.
        if any(sequence >= first_pending for sequence in expired_sequences):
            await self._check_expiry_is_justified(used_before)

    def _split_into_groups(self, sequences: list[int]) -> list[list[int]]:
        """Divide the calls of a batch at random into one or two groups, none of which is empty."""
        cut = self.feature.rng.randrange(len(sequences))
        if cut == 0:
            return [sequences]
        return [sequences[:cut], sequences[cut:]]

    def _batch_request(self, first_pending: int, groups: list[list[int]]) -> rpc.CallManyRequest:
        """Return the request for these groups of sequence numbers."""
        request = rpc.CallManyRequest()
        for group in groups:
            session = rpc.Session(id=self.id, sequences=group, first_pending=first_pending)
            arguments = [json.dumps(self.call_arguments[sequence]) for sequence in group]
            request.calls.add(machine="gate", method="enter", arguments=arguments, session=session)
        return request

    def _check_group(self, sequences: list[int], outcomes: rpc.CallResults) -> None:
        """Check the outcome of each call in a group, given the calls' sequence numbers and their results."""
        failures = {failure.position: failure for failure in outcomes.failures}
        for position, sequence in enumerate(sequences):
            failure = failures.get(position)
            result_json = outcomes.results[position]
            if failure is None:
                self._check_outcome(sequence, result_json, error_message="")
            elif _is_expiry(failure):
                pass  # ``_send_batch`` checks whether the expiry is justified
            elif failure.cause == rpc.CallFailure.RESULT_DROPPED:
                self._check_dropped_result_is_justified()
            elif failure.code == Status.RESOURCE_EXHAUSTED:
                pass  # there was no space for the call, so it has no outcome yet
            else:
                self._check_outcome(sequence, result_json, failure.message)

    def _check_dropped_result_is_justified(self) -> None:
        """Check that a lowered size limit explains why the cluster has run a call but not kept its result."""
        size_limits = (sessions.ROW_BYTES_MAX, sessions.RESULT_BYTES_MAX)
        may_drop = any(is_lowered_in_this_run(limit) for limit in size_limits)
        self.feature.check(may_drop, "a session has dropped a result below its limits")

    def _check_outcome(self, sequence: int, result_json: str, error_message: str) -> None:
        """Check that a call has the same outcome as before, and that this outcome fits its arguments.

        Args:
            result_json: The call's result, or "" if it has failed.
            error_message: The message of its failure, or "" if it has succeeded.
        """
        what = f"call {sequence} of a session"
        outcome = result_json or error_message
        first_outcome = self.first_outcomes.setdefault(sequence, outcome)
        self.feature.check_equal(what, outcome, first_outcome)

        has_succeeded = bool(result_json)
        asks_for_rejection = self.call_arguments[sequence].size == _SIZE_THAT_REJECTS
        self.feature.check(has_succeeded != asks_for_rejection, f"{what} returned {outcome}")
        if has_succeeded:
            self._check_result(sequence, _parse_enter_result(json.loads(result_json)))

    def _check_result(self, sequence: int, result: _EnterResult) -> None:
        """Check that a result comes from the first run of its call, and record that run."""
        arguments = self.call_arguments[sequence]
        what = f"call {sequence} of a session"
        self.serial_by_token[result.token] = result.run.serial  # a later query must confirm it
        self.feature.check(result.previous_run is None, f"{what} ran twice", violates="exactly-once")
        self.feature.check_equal(what, (result.token, result.size), (arguments.token, arguments.size))
        self.last_used_at = max(self.last_used_at, result.run.time)  # the session's expiry counts from this

    async def _check_expiry_is_justified(self, used_at: float) -> None:
        """Check that the cluster had a reason to expire this session, which was last used at ``used_at``.

        The valid reasons are a limit on sessions or calls, a long idle time, and a change of the user. The
        client becomes another user, who lacks the session, if a workload enables or disables authentication.
        """
        limits = (sessions.SESSIONS_MAX, sessions.COMMANDS_PER_SESSION_MAX)
        # Some runs lower the cluster's limits so that ordinary calls reach them. Any expiry is then legal.
        if any(is_lowered_in_this_run(limit) for limit in limits):
            return
        now = await call(self.feature, Gate.time)  # the replicated time, like ``used_at``
        idle_seconds = now - used_at
        was_idle = may_have_expired(self.feature, age=idle_seconds, lifetime=sessions.IDLE_SECONDS)
        text = f"a session expired after {idle_seconds:.3f} s"
        await check_unless_user_changed(self.feature, was_idle, text, auth_before=self.auth_before)


def _calls_failed_by_expiry(sequences: list[int], outcomes: rpc.CallResults) -> list[int]:
    """Return the sequence numbers of those calls of a group that have failed with an expired session."""
    return [sequences[failure.position] for failure in outcomes.failures if _is_expiry(failure)]


def _is_expiry(failure: rpc.CallFailure) -> bool:
    """Return whether the cluster has failed a call because its session has expired."""
    return failure.cause == rpc.CallFailure.SESSION_EXPIRED


# -- idempotency keys -----------------------------------------------------------------------------


async def check_idempotency_keys(feature: FeatureClient) -> None:
    """Check that a call with an idempotency key runs once, although it is sent several times.

    This prepares three calls and makes four requests with them, so at least one is sent twice. Finally, it
    checks what happens when the key of a failed call is reused.
    """
    feature.involve(ObjectId.machine(Gate.machine_name))
    auth_before = await auth_status(feature)
    keyed_calls = _CallsWithIdempotencyKeys(feature, auth_before, count=3)
    # The workload's next iteration runs ``deferred_check``, which sends some of the calls again, often after
    # a change of leader. Set it now, because a call with an unknown outcome ends this iteration early.
    feature.deferred_check = keyed_calls.resend_and_check_stored_keys
    await keyed_calls.send_random_calls(count=4)
    await _check_key_after_failure(feature, auth_before)


class _CallsWithIdempotencyKeys:
    """A few calls of ``Gate.enter``, each of which has its token as its idempotency key."""

    def __init__(self, feature: FeatureClient, auth_before: AuthStatus, count: int) -> None:
        self.feature = feature
        self.auth_before = auth_before  # read before the first call
        self.call_arguments = [
            _EnterArguments(token=unique_number(feature), size=feature.rng.choice(_PADDING_SIZES))
            for _ in range(count)
        ]

    async def send_random_calls(self, count: int) -> None:
        """Send ``count`` randomly chosen calls concurrently. The same call may be chosen several times.

        This tests that concurrent calls with the same idempotency key run the command only once.
        """
        picks = self.feature.rng.choices(self.call_arguments, k=count)
        senders = [partial(self._send_and_check, arguments) for arguments in picks]
        await self.feature.concurrently(*senders)

    async def resend_and_check_stored_keys(self) -> None:
        """Check that repeated calls do not run again, and that their stored keys are consistent."""
        await self.send_random_calls(count=len(self.call_arguments))
        await _check_stored_keys(self.feature)

    async def _send_and_check(self, arguments: _EnterArguments) -> None:
        """Send a call with an idempotency key, and check that it runs only once and returns its own result.

        The cluster limits the keys and results that it keeps, which may justify a lost result or a rerun.
        """
        result = await _enter_with_key(self.feature, arguments)
        if result is None:
            exceeds_row_limit = arguments.size > sessions.ROW_BYTES_MAX
            may_drop = exceeds_row_limit or is_lowered_in_this_run(idempotency.OUTCOME_BYTES_MAX)
            self.feature.check(may_drop, "an idempotency key has lost its outcome below its limits")
            return
        what = "the result for an idempotency key"
        self.feature.check_equal(what, (result.token, result.size), (arguments.token, arguments.size))
        if result.previous_run is not None:  # the state machine has seen this token before
            await self._check_second_run_is_justified(result.previous_run, result.run)

    async def _check_second_run_is_justified(self, first: _Execution, second: _Execution) -> None:
        """Check that the cluster may have forgotten the key of a call between two runs of that call."""
        may_be_forgotten = _may_forget_key(self.feature, first, second)
        text = f"a call with an idempotency key ran as {list(first)} and again as {list(second)}"
        await check_unless_user_changed(self.feature, may_be_forgotten, text, auth_before=self.auth_before)


async def _enter_with_key(feature: FeatureClient, arguments: _EnterArguments) -> _EnterResult | None:
    """Call ``Gate.enter`` through the public client, with its token as the idempotency key.

    Returns:
        The result, or None if the key no longer has the outcome.
    """

    async def enter() -> Any:
        """Make the call. Return None if its outcome is no longer stored."""
        try:
            return await feature.db.call(
                Gate.enter, arguments.token, arguments.size, idempotency_key=str(arguments.token)
            )
        except SessionExpired as error:
            # After a retry or a hedge, the error reveals nothing about the key, so the caller repeats it.
            client_has_retried = error.__cause__ is not None  # the cause is the earlier attempt's error
            if client_has_retried:
                raise
            return None

    returned = await retry_if_unknown(partial(feature.expect_ok, "enter", enter, value=arguments.token))
    return None if returned is None else _parse_enter_result(returned)


async def _check_key_after_failure(feature: FeatureClient, auth_before: AuthStatus) -> None:
    """Check that a failed call uses up its idempotency key only if it has raised ``Rejected``.

    This lets a call with a new key fail, and then sends a valid call with the same key. If the command has
    raised ``Rejected``, that is its outcome, so the key is taken and the cluster must reject the second call.
    If it has crashed with another exception, the key is free and the second call must run.
    """
    token = unique_number(feature)
    failure_kind = feature.rng.choice((_SIZE_THAT_REJECTS, _SIZE_THAT_CRASHES))
    failing_call = _enter_request(_EnterArguments(token, size=failure_kind), idempotency_key=str(token))
    valid_call = _enter_request(arguments=[token], idempotency_key=str(token))

    began_at = await call(feature, Gate.time)
    await _send_enter(feature, failing_call)
    response = await _send_enter(feature, valid_call)

    text = (
        f"after a failure of the kind {failure_kind}, other arguments for its idempotency key "
        f"returned {response}"
    )
    if failure_kind == _SIZE_THAT_CRASHES:
        # The key is free, so the second call must succeed. Without a failure, the code is OK.
        feature.check(response.failure.code == Status.OK, text)
    elif not response.result:
        # The key is taken, and the cluster has rejected the second call for its different arguments.
        feature.check(response.failure.code == Status.INVALID_ARGUMENT, text)
        feature.check(isinstance(typed_error_of(response.failure, module=""), IdempotencyKeyReused), text)
    else:
        # The second call has run although the key was taken. That is legal only if the key has expired.
        key_age = _enter_result_in(response).run.time - began_at
        is_key_expired = may_have_expired(feature, age=key_age, lifetime=idempotency.RETENTION_SECONDS)
        await check_unless_user_changed(feature, is_key_expired, text, auth_before=auth_before)


async def _check_stored_keys(feature: FeatureClient) -> None:
    """Export ``Gate``, and check that the rows that store its idempotency keys agree with each other.

    ``net.statemachine.calls.idempotency`` stores a record for each key, an index that finds the records, and
    a row for each user with the totals of that user's records.
    """
    exported = await export(feature, "gate")
    records = [_parse_key_record(row) for row in exported.rows if row.group == "/keys"]
    index_rows = [row for row in exported.rows if row.group == "/key-index"]
    user_rows = [row for row in exported.rows if row.group == "/key-users"]

    # A record and its row in the index name each other. Both dicts map a record's key to that of its index.
    according_to_index = {row.value: row.key for row in index_rows}
    according_to_records = {record.key: record.index_key for record in records}
    feature.check_equal("the index of the keys", according_to_index, according_to_records)

    for user_row in user_rows:
        # The key of a record starts with the key of its user's row.
        records_of_user = [record for record in records if record.key.startswith(user_row.key)]
        _check_user_totals(feature, user_row, records_of_user)


class _KeyRecord(NamedTuple):
    """The parts of the stored record of an idempotency key that the checks need."""

    key: bytes  # of the record's own row
    index_key: bytes  # of its row in the index
    outcome_size: int  # in bytes


def _parse_key_record(row: rpc.MachineRow) -> _KeyRecord:
    """Decode an exported row of the group "/keys", which records an idempotency key and its call's outcome.

    The row's value is an ``idempotency._Record``, encoded as an array.
    """
    index_key, _time, _method, _arguments, outcome, *_ = msgpack.decode(row.value)
    if outcome is None:  # the cluster has discarded the outcome, or never stored it, because of a size limit
        outcome_size = 0
    elif isinstance(outcome, bytes):  # the command's result, as JSON
        outcome_size = len(outcome)
    else:  # a failure, of which only the message counts toward the size
        _code, failure_message, *_ = outcome
        outcome_size = len(failure_message)
    return _KeyRecord(row.key, index_key, outcome_size)


def _check_user_totals(feature: FeatureClient, user_row: rpc.MachineRow, records: list[_KeyRecord]) -> None:
    """Check that a user's row has the number and size of that user's records, and a size within the limit."""
    key_count = len(records)
    total_size = sum(record.outcome_size for record in records)
    # The cluster numbers a user's keys consecutively, and drops the oldest first. So the row stores the
    # numbers of the oldest key and of the next new one, instead of a count.
    oldest_number, _oldest_with_outcome, next_number, stored_size = msgpack.decode(user_row.value)
    stored_count = next_number - oldest_number
    what = "the number and size of the keys"
    feature.check_equal(what, (stored_count, stored_size), (key_count, total_size))
    fits = total_size <= idempotency.OUTCOME_BYTES_MAX
    feature.check(fits, f"{key_count} idempotency keys with {total_size} bytes exceed their limit")


# -- fenced calls ---------------------------------------------------------------------------------


async def check_fencing(feature: FeatureClient, late_deletion_probability: float = 0.5) -> None:
    """Check that a fenced call, which may run only while its lock exists, never runs after the lock is gone.

    This creates a lock, lets the call race with the lock's deletion, and then retries the call. Either side
    may win the race, but the retry must not run the command in either case.

    Args:
        late_deletion_probability: The probability of delaying the deletion. An undelayed deletion is usually
            applied before the call.
    """
    feature.involve(ObjectId.machine(Gate.machine_name))
    lock = feature.name()  # a unique key; the lock is held while this key exists
    token = unique_number(feature)
    auth_before = await auth_status(feature)
    create_lock = partial(feature.client.put, lock.encode(), b"")
    put = await feature.expect_ok("put", create_lock, key=lock)
    fence = rpc.Held(key=lock.encode(), create_revision=put.header.revision)
    fenced_call = _enter_request(arguments=[token], held=fence, idempotency_key=lock)

    response, deleted_at = await _race_with_deletion(feature, fenced_call, late_deletion_probability)
    if feature.rng.random() < 0.5:
        # Another client takes the lock. Its key has a new creation revision, so it must not admit the retry.
        await feature.expect_ok("put", create_lock, key=lock)
    retry_response = await retry_if_unknown(partial(_send_enter, feature, fenced_call))

    if not response.result:  # the deletion has won
        feature.check_equal("the failure of a fenced call", response.failure.cause, rpc.CallFailure.NOT_HELD)
        # This query follows the retry, so it shows that neither attempt has run the command.
        await _check_last_run(feature, token, expected_serial=_NEVER_RAN)
        return

    run = _enter_result_in(response).run
    _check_applied_before_deletion(feature, applied_at=response.header.revision, deleted_at=deleted_at)
    # Because of its idempotency key, the retry should get the stored result, although the lock is gone.
    if retry_response.failure.cause == rpc.CallFailure.NOT_HELD:
        await _check_key_may_be_forgotten(feature, auth_before, first_use=run)
    await _check_last_run(feature, token, expected_serial=run.serial)


def _check_applied_before_deletion(feature: FeatureClient, *, applied_at: int, deleted_at: int) -> None:
    """Check that a fenced command has a lower revision than the deletion of its lock."""
    text = f"a fenced command was applied at revision {applied_at}, but its lock was lost at {deleted_at}"
    feature.check(applied_at < deleted_at, text, violates="fencing")


async def _race_with_deletion(
    feature: FeatureClient, fenced_call: rpc.CallRequest, late_deletion_probability: float
) -> tuple[Any, int]:
    """Send a call that needs a lock, the deletion of that lock, and an ordinary call at about the same time.

    The leader may put the ordinary call into the same log entry as the fenced one. This checks that the
    ordinary call runs exactly once, even if the fenced call is rejected. The caller checks the fenced call.

    Returns:
        The response to the fenced call, and the revision of the deletion.
    """
    rng = feature.rng
    ordinary_call = _enter_request(arguments=[unique_number(feature)])
    responses: dict[str, Any] = {}

    async def send_call(name: str, request: rpc.CallRequest) -> None:
        await feature.clock.sleep(rng.choice(_RACE_DELAYS_SECONDS))
        responses[name] = await _send_enter(feature, request)

    async def delete_lock() -> None:
        is_late = rng.random() < late_deletion_probability
        await feature.clock.sleep(_LATE_DELAY_SECONDS if is_late else rng.choice(_RACE_DELAYS_SECONDS))
        delete = partial(feature.client.delete, fenced_call.held.key)
        responses["deletion"] = await feature.expect_ok("delete", delete)

    await feature.concurrently(
        partial(send_call, "fenced", fenced_call),
        partial(send_call, "ordinary", ordinary_call),
        delete_lock,
    )
    ordinary = responses["ordinary"]
    has_run_once = bool(ordinary.result) and _enter_result_in(ordinary).previous_run is None
    feature.check(has_run_once, f"an unfenced call got {ordinary}")
    return responses["fenced"], responses["deletion"].header.revision


async def _check_key_may_be_forgotten(
    feature: FeatureClient, auth_before: AuthStatus, first_use: _Execution
) -> None:
    """Check that the cluster was allowed to forget the idempotency key of a fenced call that it has run.

    The cluster has rejected the call's retry, because its lock was deleted. A cluster that still knew the key
    would have returned the stored result instead.

    Args:
        auth_before: The status of authentication before the call. Keys belong to a user, so a change of the
            client's user since then also excuses the rejection.
        first_use: The execution of the call, which has stored the key.
    """
    # The result of a new call shows how many runs and how much time have passed since the key's first use.
    new_call = _enter_request(arguments=[unique_number(feature)])
    response = await _send_enter(feature, new_call)
    feature.check(bool(response.result), f"an unfenced call got {response}")
    may_be_forgotten = _may_forget_key(feature, first_use, later=_enter_result_in(response).run)
    text = "the retry of an applied fenced call was rejected"
    await check_unless_user_changed(feature, may_be_forgotten, text, auth_before=auth_before)


async def _check_last_run(feature: FeatureClient, token: int, expected_serial: int) -> None:
    """Check that the fenced call with this token has not run again, or has never run if it was rejected.

    Args:
        expected_serial: The serial number in the response, or ``_NEVER_RAN`` if the call was rejected.
    """
    is_serializable = feature.rng.random() < 0.3
    read = partial(feature.db.call, Gate.serials, [token], serializable=is_serializable)
    (serial,) = await feature.expect_ok("serials", read)
    # A serializable query may read from a member that has not applied the call yet.
    is_legally_stale = is_serializable and serial == _NEVER_RAN
    text = f"a fenced call has the serial number {serial}, but its response says {expected_serial}"
    feature.check(serial == expected_serial or is_legally_stale, text, violates="fencing")
