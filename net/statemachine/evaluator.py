"""Evaluate calls, timers and upgrades on the leader's rows, and collect their writes for one entry.

``Evaluator.evaluate`` is a job for ``World.user_code``: it yields each ``Transaction`` and receives its
outcome. The job may run in another thread while the member goes on, so it touches only the evaluator and its
``Batch``. It is never interrupted: it is suspended while user code runs.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from math import inf
from typing import Final

import msgspec

from tercet.core.machine_rows import Fence, MachineRows, Writes
from tercet.core.rpc_errors import NO_SPACE, RpcRejected, Status
from tercet.core.wire.proto.machines_pb2 import ManageRequest

from ..world import Interrupted
from .activation import Activation
from .attempts import GIVEN_UP, Attempts, Decision, Suspect, code_identity, suspect
from .call_log import CallLog, Job, unknown_method
from .clock import TOLERANCE_SECONDS
from .codec import encode
from .compatibility import contents_of, why_unreadable
from .definition import RESULT_BYTES_MAX, Definition, Function
from .errors import NOT_HELD, RESPONSE_FULL, Failure, size_of, unexpected
from .idempotency import IdempotencyKeys, KeyedCall
from .layout import ATTEMPTS, EVENTS, NEWEST_EVENTS, TIME, PendingRows, Time, Timer, Write, stored_time
from .lifecycle import Lifecycle
from .requests import Action, Calls, Options, Request
from .rewrite import Rewriter, TimerCall
from .schema import stored_schemas
from .sessions import Sessions
from .subscriptions import change_subscription
from .timers import TimerQueue
from .transaction import Outcome, Scope, Transaction

__all__ = ["ENTRIES_IN_FLIGHT", "ENTRY_BYTES", "Batch", "Evaluator", "Progress"]

#: An entry takes no further call once its writes and results have this size.
ENTRY_BYTES: Final = 256 << 10
#: An ordinary field above this size causes a warning, long before a call exceeds the limit on its writes.
LARGE_FIELD_BYTES: Final = 64 << 10
#: Entries that a leader replicates at the same time.
ENTRIES_IN_FLIGHT: Final = 4
#: Timers of one state machine per entry, so that they leave room for calls.
TIMERS_PER_ENTRY: Final = 256
#: A timer that needs space in a full database, or a thread, is retried after this many seconds.
_BLOCKED_SECONDS: Final = 1.0
_ANSWER_POLL_SECONDS: Final = 0.05  # while a timer waits for the member that made its last attempt
_TIMER_ACTIONS: Final = (Action.RETRY_TIMERS, Action.CANCEL_TIMERS)
_NO_SPACE: Final = Failure(NO_SPACE.code, NO_SPACE.message)
_RESPONSE_FULL: Final = Failure(Status.RESOURCE_EXHAUSTED, RESPONSE_FULL)


class Progress:
    """A request and the outcomes so far. A long request spans several entries."""

    __slots__ = ("has_lost_lock", "is_complete", "is_full", "outcomes", "request", "result_bytes", "waits")

    def __init__(self, request: Request) -> None:
        self.request = request
        self.outcomes: list[list[bytes | Failure]] = []  # for each group that has been started
        self.result_bytes = 0
        self.is_complete = False
        self.is_full = False  # there is no memory for more results, so the remaining calls are not run
        self.has_lost_lock = False  # ``Options.held`` does not hold in the applied state
        self.waits: Decision | None = None  # why the last evaluation has not run its call, which is a retry


class Batch(msgspec.Struct):
    """The input and the output of one evaluation."""

    time: Time
    wall: float  # the agreed wall clock, in Unix seconds
    room: float  # bytes by which the database may grow
    requests: Sequence[Progress]  # authorized, and only for state machines that the evaluator ``serves``
    activations: Sequence[Definition]
    started: int = 0  # how many of the requests the evaluation has reached
    size: int = 0
    is_closed: bool = False  # the entry takes no further call
    exceeds_quota: bool = False
    problems: dict[str, str] = {}  # why an activation has failed, by state machine
    postponed: list[str] = []  # the state machines whose activations wait for their attempts
    log: CallLog = msgspec.field(default_factory=CallLog)

    def close(self) -> None:
        """End the evaluation after the current call. Any thread may call this."""
        self.is_closed = True


class Evaluator:
    """The state of a leader: the rows ``applied``, plus the writes of the entries that it has evaluated.

    If one of those entries does not take effect, the leader must replace the evaluator. It must also do so,
    once they are applied, if ``lifecycle.has_changed_schemas``.

    Args:
        writes_max: The bytes that one call may write.
        clock: Returns monotonic seconds, for metrics.
        member: The ID of this member.
    """

    def __init__(
        self, definitions: Mapping[str, Definition], applied: MachineRows, writes_max: int,
        clock: Callable[[], float], member: int,
    ) -> None:  # fmt: skip
        self.schemas = stored_schemas(applied.groups)
        self.time = stored_time(applied.groups)
        self.last = applied.last
        self._writes_max = writes_max
        self._clock = clock
        self._rows = PendingRows(applied.groups)
        self._large_fields: set[tuple[str, bytes]] = set()  # for which the log has a warning
        self.lifecycle = Lifecycle(self._rows)
        self._sessions: Sessions | None = None
        self._fences: list[Fence] = []  # of the next entry
        self._keys_expire_at = 0.0
        self.attempts = Attempts(self._rows, member)
        #: The state machines with a timer or a rewrite that is due once ``attempts.replicating`` is cleared.
        self.waiting_timers: set[str] = set()
        #: By state machine: the latest due time and the number of timers that an earlier leader may have run.
        self._overdue: dict[str, tuple[float, int]] = {}
        self._have_timers_changed = False
        self._blocked_until: dict[str, float] = {}  # the first timer of a state machine cannot run now
        self._served: dict[str, Definition] = {}
        self._rewriters: dict[str, Rewriter] = {}
        for name, one in definitions.items():
            if one.schema == self.schemas.get(name):
                self._start_serving(one)
        #: When a timer or a rewrite is due, as ``Time.elapsed``; None: there is none. 0: not known yet.
        self.next_timer: float | None = 0.0 if self._served else None

    def _start_serving(self, definition: Definition) -> None:
        bound = self._served[definition.name] = definition.bind(self.schemas[definition.name])
        self._rewriters[definition.name] = Rewriter(bound, self._rows, self.schemas)

    def serves(self, machine: str) -> bool:
        """Return whether this member has the class of a state machine, with the active schema."""
        return machine in self._served

    def evaluate(self, batch: Batch) -> Job:
        """Evaluate the activations, the due timers and the requests, until the entry is full or closed."""
        self.time = batch.time
        self._sessions = sessions = self._sessions or Sessions(self._rows)
        sessions.expire(batch.time.elapsed)
        if batch.time.elapsed >= self._keys_expire_at:
            self._expire_keys(batch.time.elapsed)
        for definition in batch.activations:
            yield from self._activate(batch, definition)
        if self.waiting_timers or (self.next_timer is not None and self.next_timer <= batch.time.elapsed):
            self.waiting_timers, self._have_timers_changed = set(), True
            for name in sorted(self._served):
                yield from self._fire_timers(batch, name)
                yield from self._rewrite(batch, name)
        if self.lifecycle.has_work:
            self.lifecycle.advance()
        for progress in batch.requests:
            batch.started += 1
            yield from self._serve(batch, progress, sessions)
            if batch.is_closed:
                break
        if self._have_timers_changed:
            self._find_next_timer()

    def _find_next_timer(self) -> None:
        self.next_timer, self._have_timers_changed = None, False
        for name in self._served:
            due = TimerQueue(self._rows, name).next_due()
            if due is not None and name not in self.waiting_timers:
                due = max(due, self._blocked_until.get(name, 0.0))
                self.next_timer = due if self.next_timer is None else min(due, self.next_timer)
            if (due := self._rewriters[name].next_due()) is not None and name not in self.waiting_timers:
                self.next_timer = due if self.next_timer is None else min(due, self.next_timer)

    def take_entry(self, term: int, number: int, auth_revision: int) -> Writes:
        """Return the writes since the last entry. ``number`` must exceed all that this term has used."""
        self._rows.write(TIME, b"", encode(self.time))
        previous, self.last = self.last, (term, number)
        fences, self._fences = self._fences, []
        return Writes(self.last, previous, auth_revision, self._rows.take_writes(), fences)

    @property
    def has_writes(self) -> bool:
        """Whether there are writes since the last entry."""
        return self._rows.has_writes

    def _expire_keys(self, now: float) -> None:
        """Take one step. While expired keys remain, every entry takes another."""
        has_more = any(IdempotencyKeys(self._rows, name).expire(now) for name in sorted(self._served))
        self._keys_expire_at = now if has_more else now + 1

    def _scope(self, machine: str) -> Scope:
        return Scope(self._served[machine], self._rows, self.time, self._writes_max)

    def _attempt(
        self, call: Transaction, suspected: Suspect | None
    ) -> Generator[Transaction, Outcome | Interrupted, Outcome | Interrupted | Decision]:
        """Run a call under the protocol of ``attempts``. Return its outcome, or why it has not run.

        Args:
            suspected: None if the call cannot have stopped an earlier leader, so that it runs uncounted.
        """
        if suspected is None:
            return (yield call)
        decision = self.attempts.decide(suspected, self.time.elapsed)
        if decision is not Decision.RUN:
            return decision
        call.attempt = self.attempts.token(suspected)
        outcome = yield call
        self.attempts.forget(suspected)
        return outcome

    def _activate(self, batch: Batch, definition: Definition) -> Job:
        stored = self.schemas.get(definition.name)
        if stored is not None:
            # The vote was on the applied rows. A command may have set a timer or emitted an event since.
            contents = contents_of(self._rows, definition.name, stored)
            candidate = definition.candidate(self._writes_max)
            if reason := why_unreadable(candidate, definition.name, stored, contents):
                batch.problems[definition.name] = reason
                return
        call = Activation(Scope(definition, self._rows, self.time, self._writes_max), stored=stored)
        upgrade = _upgrade_suspect(definition) if stored is not None and definition.has_upgrade else None
        outcome = yield from self._attempt(call, upgrade)
        if outcome is Decision.GIVE_UP:
            batch.problems[definition.name] = f"{call.name} {GIVEN_UP}: change it, or raise the version"
            return
        if isinstance(outcome, Decision):
            batch.postponed.append(definition.name)
            return
        # Exempt from the quota: in a full database, only the new class can run the commands that free space.
        if failure := self._commit(batch, call, outcome, freed=inf):
            batch.problems[definition.name] = failure.message
        else:
            self.schemas[definition.name] = call.scope.definition.active
            self._start_serving(definition)
            if stored is None:
                self.lifecycle.record_initial_state(definition.name)
            self.next_timer = 0.0

    def _rewrite(self, batch: Batch, machine: str) -> Job:
        """Convert one batch of old values, if it is due."""
        rewriter, now = self._rewriters[machine], self.time.elapsed
        if (due := rewriter.next_due()) is None or due > now or batch.is_closed:
            return
        call, suspected = rewriter.next_batch(self._scope(machine), self.attempts)
        began = self._clock()
        outcome = yield from self._attempt(call, suspected)
        if isinstance(outcome, Decision):
            if outcome is Decision.GIVE_UP:
                batch.log.log(call.name, rewriter.give_up(call))
            elif outcome is Decision.AWAIT_MEMBER:
                rewriter.paused_until = now + _ANSWER_POLL_SECONDS
            else:
                self.waiting_timers.add(machine)
            return
        has_failed = outcome.has_run if isinstance(outcome, Interrupted) else outcome.failure is not None
        if has_failed and call.values == 1 and (failure := batch.log.failure_in(call, outcome)):
            outcome = call.skip(failure.message)
        if self._commit(batch, call, outcome) is not None or not isinstance(outcome, Outcome):
            rewriter.slow_down(now + _BLOCKED_SECONDS)
        elif error := rewriter.record(call, outcome, self._clock() - began):
            batch.log.log(call.name, error)

    def _fire_timers(self, batch: Batch, machine: str) -> Job:
        """Run each due timer as a command. The same entry removes the timer, so it fires exactly once."""
        now = self.time.elapsed
        if machine not in self._overdue:
            self._suspect_timers(machine)
        if self._blocked_until.get(machine, 0.0) > now:
            return
        scope = self._scope(machine)
        timers = TimerQueue(self._rows, machine)
        for _ in range(TIMERS_PER_ENTRY):
            timer = timers.first_due(now)
            if timer is None:
                return
            suspected = self._as_suspect(machine, timer)
            is_handled = yield from self._fire_timer(batch, scope, timer, suspected)
            if not is_handled:
                return
            if suspected is not None:
                until, left = self._overdue[machine]
                self._overdue[machine] = until, left - 1
            if batch.is_closed:
                return

    def _fire_timer(
        self, batch: Batch, scope: Scope, timer: Timer, suspected: Suspect | None
    ) -> Generator[Transaction, Outcome | Interrupted, bool]:
        """Run a due timer, or record its failure. Return False if it must wait, and the later ones too."""
        machine = scope.definition.name
        function = scope.definition.methods.get(timer.method)
        if function is None or function.is_query:
            # During a deployment, a leader with newer code may have set it.
            missing = unexpected(f"the leader's class has no command {timer.method}")
            self._handle_failed_timer(batch, machine, timer, missing)
            return True

        call = TimerCall(scope, function, timer.arguments, timer=timer)
        began = self._clock()
        outcome = yield from self._attempt(call, suspected)
        if outcome is Decision.GIVE_UP:
            assert suspected is not None
            self.attempts.forget(suspected)  # after an operator's retry, the timer gets new attempts
            given_up = unexpected(f"{call.name} {GIVEN_UP}")
            self._handle_failed_timer(batch, machine, timer, given_up, is_given_up=True)
            return True
        if outcome is Decision.AWAIT_MEMBER:
            self._blocked_until[machine] = self.time.elapsed + _ANSWER_POLL_SECONDS
            return False
        if isinstance(outcome, Decision):
            self.waiting_timers.add(machine)
            return False

        timers = TimerQueue(self._rows, machine)
        freed = timers.remove(timer)
        failure = self._commit(batch, call, outcome, freed)
        batch.log.count(machine, function.name, 1, failure is not None, self._clock() - began)
        if failure is _NO_SPACE or (isinstance(outcome, Interrupted) and not outcome.has_run):
            timers.put(timer)
            self._blocked_until[machine] = self.time.elapsed + _BLOCKED_SECONDS
            return False
        if failure is not None:
            self._handle_failed_timer(batch, machine, timer, failure)
        return True

    def _suspect_timers(self, machine: str) -> None:
        """Count the attempts of the next timers, which an earlier leader may have run in lost entries."""
        self._overdue[machine] = self.time.elapsed + TOLERANCE_SECONDS, ENTRIES_IN_FLIGHT * TIMERS_PER_ENTRY

    def _as_suspect(self, machine: str, timer: Timer) -> Suspect | None:
        """Return None if no earlier leader can have run this timer."""
        until, left = self._overdue[machine]
        is_overdue = left > 0 and timer.due <= until
        if not (is_overdue or self._rows[machine + ATTEMPTS]):
            return None
        one = suspect(machine, "timer", timer.name, timer.method, timer.arguments)
        return one if is_overdue or self.attempts.has(one) else None

    def _handle_failed_timer(
        self, batch: Batch, machine: str, timer: Timer, failure: Failure, *, is_given_up: bool = False
    ) -> None:
        if failure.is_declared:
            result = "has ended"
        else:
            timers, now = TimerQueue(self._rows, machine), self.time.elapsed
            failed = timers.put_failed(timer, now, failure.message, suspend=is_given_up)
            result = "is suspended" if failed.is_suspended else f"is retried in {failed.due - now:.1f} s"
            batch.size += len(timer.name) + len(timer.arguments)
            batch.is_closed |= batch.size >= ENTRY_BYTES
        text = f"the timer {timer.name!r} failed and {result}: {failure.message}"
        batch.log.log(f"{machine}.{timer.method}", text)

    def _change_timers(self, batch: Batch, progress: Progress) -> bool:
        """Retry or cancel timers for an operator, until the entry is full. Return whether all are done."""
        calls, outcomes = progress.request.groups[0], progress.outcomes
        if not outcomes:
            outcomes.append([])
        timers, self._have_timers_changed = TimerQueue(self._rows, calls.machine), True
        for name in calls.arguments[len(outcomes[0]) :]:
            found: bytes | Failure = b"null"
            if (timer := timers.get(name)) is None:
                found = Failure(Status.NOT_FOUND, f"{calls.machine} has no timer {name[:100]!r}")
            elif progress.request.action == Action.CANCEL_TIMERS:
                timers.remove(timer)
            elif timer.failures:
                timers.retry(timer, self.time.elapsed)
                batch.size += len(timer.name) + len(timer.arguments)
            else:
                text = f"the timer {name[:100]!r} has not failed, and must not fire early"
                found = Failure(Status.FAILED_PRECONDITION, text)
            outcomes[0].append(found)
            if batch.size >= ENTRY_BYTES:
                batch.is_closed = True
                break
        return len(outcomes[0]) == len(calls.arguments)

    def _serve(self, batch: Batch, progress: Progress, sessions: Sessions) -> Job:
        """Continue a request with at least one call."""
        request, outcomes = progress.request, progress.outcomes
        if request.action == Action.OPEN_SESSION:
            sessions.open(request.user.name, request.groups[0].session, self.time.elapsed)
        elif request.action == Action.MANAGE:
            outcomes.append([self._manage(batch, request)])
        elif request.options is not None and request.options.subscription is not None:
            outcomes.append([self._change_subscription(batch, progress, request.options)])
        elif request.action == Action.RESET_TIME:
            self.time = Time(self.time.elapsed, max(0.0, self.time.elapsed - batch.wall))
        elif request.action in _TIMER_ACTIONS:
            if not self._change_timers(batch, progress):
                return
        else:
            for number in range(max(0, len(outcomes) - 1), len(request.groups)):
                calls = request.groups[number]
                if number == len(outcomes):
                    outcomes.append([])
                if len(outcomes[number]) < len(calls.arguments):
                    yield from self._run_calls(batch, progress, calls, sessions)
                    if progress.waits:
                        return
                    if batch.is_closed and (
                        len(outcomes[number]) < len(calls.arguments) or request.groups[number + 1 :]
                    ):
                        return
        progress.is_complete = True

    def _manage(self, batch: Batch, request: Request) -> bytes | Failure:
        # The later requests were admitted while their state machine, which may now be gone, was served.
        batch.close()
        message = ManageRequest.FromString(request.message)
        try:
            response = self.lifecycle.serve(message, request.user.name, batch.room, self.time.shift)
        except RpcRejected as error:
            batch.exceeds_quota |= error is NO_SPACE
            return Failure(error.code, error.message)
        return response.SerializeToString()

    def _run_calls(self, batch: Batch, progress: Progress, calls: Calls, sessions: Sessions) -> Job:
        user, outcomes, scope = progress.request.user.name, progress.outcomes[-1], self._scope(calls.machine)
        known = sessions.known(user, calls) if calls.session else {}
        function = scope.definition.methods.get(calls.method)
        progress.waits = None
        first, errors, began = len(outcomes), 0, self._clock()
        for position in range(first, len(calls.arguments)):
            found: bytes | Failure
            if progress.is_full or progress.result_bytes > RESULT_BYTES_MAX:
                # The session does not store this failure, so the call can be sent again unchanged.
                found = known[position] = _RESPONSE_FULL
            elif position in known:
                found, decoded = known[position], 0
                if isinstance(found, bytes):
                    found, decoded = sessions.outcome(found, calls.sequences[position])
                self._count(batch, max(decoded, size_of(found)))
            elif progress.request.options is not None or progress.request.is_retry:  # it has only one call
                single = yield from self._run_single(batch, progress, scope, function)
                if single is None:
                    return
                found = single
                errors += type(found) is Failure
            elif function is None:
                found = unknown_method(scope.definition, calls.method)
            else:
                call = Transaction(scope, function, calls.arguments[position])
                outcome = yield call
                found = self._commit(batch, call, outcome) or outcome.result  # type: ignore[union-attr]
                errors += type(found) is Failure
            outcomes.append(found)
            progress.result_bytes += len(found) if type(found) is bytes else size_of(found)
            if batch.is_closed:
                break
        sequences, fresh = calls.sequences[first : len(outcomes)], outcomes[first:]
        if known:
            positions = [one for one in range(first, len(outcomes)) if one not in known]
            sequences, fresh = (
                [calls.sequences[one] for one in positions] if calls.session else [],
                [outcomes[one] for one in positions],
            )
        if fresh and calls.session:
            sessions.record(user, calls, sequences, fresh, self.time.elapsed)
        if fresh and function is not None:
            batch.log.count(calls.machine, function.name, len(fresh), errors, self._clock() - began)

    def _run_single(
        self, batch: Batch, progress: Progress, scope: Scope, function: Function | None
    ) -> Generator[Transaction, Outcome | Interrupted, bytes | Failure | None]:
        """Run a call that has options or is a retry, and return its outcome; None if it must wait."""
        request, calls = progress.request, progress.request.groups[0]
        options = request.options or Options()
        keys = IdempotencyKeys(self._rows, calls.machine)
        keyed = None
        if options.idempotency_key:
            keyed = KeyedCall(request.user.name, options.idempotency_key, calls)
            # Before every check: the command may have been applied by another release, or while its lock
            # was still held.
            stored = keys.find(keyed)
            if stored is not None:
                self._count(batch, size_of(stored))
                return stored

        if function is None:
            return unknown_method(scope.definition, calls.method)
        if options.serializable and not function.is_query:
            text = f"{calls.method} is a command: only a query can be serializable"
            return Failure(Status.INVALID_ARGUMENT, text)
        if function.is_query and (options.held or options.idempotency_key):
            text = f"{calls.method} is a query: only a command takes a lock or an idempotency key"
            return Failure(Status.INVALID_ARGUMENT, text)
        if not self._require_lock(batch, progress, options):
            return NOT_HELD

        call = Transaction(scope, function, calls.arguments[0])
        outcome = yield from self._attempt(call, _call_suspect(request) if request.is_retry else None)
        if outcome is Decision.GIVE_UP:
            batch.log.log(call.name, GIVEN_UP)
            return unexpected(f"{call.name} {GIVEN_UP}")
        if isinstance(outcome, Decision):
            progress.waits = outcome
            return None
        if request.is_retry and isinstance(outcome, Outcome) and outcome.timers:
            # The earlier leader may have stopped in a timer that this call set, and lost both entries.
            self._suspect_timers(calls.machine)
        result = self._commit(batch, call, outcome) or outcome.result  # type: ignore[union-attr]
        if keyed is not None:
            self._count(batch, keys.record(keyed, result, self.time.elapsed))
        return result

    def _change_subscription(self, batch: Batch, progress: Progress, options: Options) -> bytes | Failure:
        assert options.subscription is not None
        if not self._require_lock(batch, progress, options):
            return NOT_HELD
        machine = progress.request.groups[0].machine
        found = change_subscription(self._rows, machine, options.subscription, options.held)
        return found if isinstance(found, Failure) else b"%d" % found

    def _require_lock(self, batch: Batch, progress: Progress, options: Options) -> bool:
        """Make the entry depend on the lock of a request, if it has one. Return False if that was lost."""
        if options.held is not None and not progress.has_lost_lock:
            self._fences.append(options.held)
            self._count(batch, len(options.held.key))
        return not progress.has_lost_lock

    def _count(self, batch: Batch, size: int) -> None:
        batch.size += size
        if batch.size >= ENTRY_BYTES:
            batch.is_closed = True

    def _commit(
        self, batch: Batch, call: Transaction, outcome: Outcome | Interrupted, freed: float = 0
    ) -> Failure | None:
        """Make the writes of a call pending, or return its failure. ``freed``: bytes that it has deleted."""
        if type(outcome) is not Outcome or outcome.failure is not None:
            failure = batch.log.failure_in(call, outcome)
            batch.size += len(failure.message) + len(failure.exception) if failure else 0
        elif outcome.size > batch.room and self._needs_space(outcome.writes, batch.room, freed):
            batch.exceeds_quota, failure = True, _NO_SPACE
        else:
            if outcome.timers:
                TimerQueue(self._rows, call.scope.definition.name).reorder(outcome.timers)
                self._have_timers_changed = True
            for group, key, value in outcome.writes:
                self._rows.write(group, key, value)
            if outcome.size > LARGE_FIELD_BYTES:
                self._warn_of_large_fields(batch, call.scope.definition, outcome.writes)
            batch.room -= outcome.size
            batch.size += outcome.size + len(outcome.result)
            failure = None
        if batch.size >= ENTRY_BYTES:
            batch.is_closed = True
        return failure

    def _warn_of_large_fields(self, batch: Batch, definition: Definition, writes: Sequence[Write]) -> None:
        for group, key, value in writes:
            is_large = group == definition.name and len(value or b"") > LARGE_FIELD_BYTES
            if is_large and key and (group, key) not in self._large_fields:
                self._large_fields.add((group, key))
                batch.log.large_fields.append((f"{group}.{key.decode()}", len(value or b"")))

    def _needs_space(self, writes: Sequence[Write], room: float, freed: float) -> bool:
        """Return whether the writes need more than ``room`` bytes. A call that frees some may emit events."""
        state, events = -freed, 0
        cleared = {name for name, key, _ in writes if key is None}
        for name in cleared:
            state -= self._rows[name].size
        for (name, key), value in {
            (name, key): value for name, key, value in writes if key is not None
        }.items():
            old = None if name in cleared else self._rows[name].get(key)
            growth = (0 if value is None else len(key) + len(value)) - (
                0 if old is None else len(key) + len(old)
            )
            events, state = (
                (events + growth, state)
                if name.endswith((EVENTS, NEWEST_EVENTS))
                else (events, state + growth)
            )
        return state >= 0 and state + events > max(room, 0)


def _call_suspect(request: Request) -> Suspect:
    """Identify a retried call by its arguments, and note which request has sent them."""
    calls = request.groups[0]
    key = request.options.idempotency_key if request.options else ""
    identity = ("call", request.user.name, calls.method, calls.arguments[0])
    return suspect(calls.machine, *identity, request=key or (calls.session, calls.sequences))


def _upgrade_suspect(definition: Definition) -> Suspect:
    """Identify an upgrade by its code, so that a release which corrects it gets new attempts."""
    identity = code_identity(definition.machine.upgrade)
    return suspect(definition.name, "upgrade", definition.schema.version, identity, is_upgrade=True)
