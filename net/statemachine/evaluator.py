"""Evaluate calls, timers and upgrades on the leader's rows, and collect their writes for one entry.

``Evaluator.evaluate`` is a job for ``World.user_code``: it yields each ``Transaction`` and receives its
outcome. The job may run in another thread while the member goes on, so it touches only the evaluator and its
``Batch``. It is never interrupted: it is suspended while user code runs.

Terms:

- An *entry* is the Raft log entry with the writes of one ``Batch``. A *closed* batch takes no further call.
- A request consists of *groups*, each of which has consecutive calls of one method (``Calls``).
- To *activate* a class is to make it the one that serves its state machine.
- A *rewrite* converts, in the background, the values that an earlier class has stored.
- A *suspect* is a call that may have crashed or blocked an earlier leader. It runs only after the log has
  recorded the attempt, and is given up after too many (``attempts``). A ``Decision`` in place of an outcome
  tells why it has not run.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Generator, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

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
from .errors import NOT_HELD, RESPONSE_FULL, Failure, Outcomes, size_of, unexpected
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
_KEY_EXPIRY_INTERVAL_SECONDS: Final = 1
_TIMER_ACTIONS: Final = (Action.RETRY_TIMERS, Action.CANCEL_TIMERS)
_NO_SPACE: Final = Failure(NO_SPACE.code, NO_SPACE.message)
_RESPONSE_FULL: Final = Failure(Status.RESOURCE_EXHAUSTED, RESPONSE_FULL)


class Progress:
    """A request and the outcomes so far. A long request spans several entries."""

    __slots__ = ("has_lost_lock", "is_complete", "is_full", "outcomes", "request", "result_bytes", "waits")

    def __init__(self, request: Request) -> None:
        self.request = request
        self.outcomes: list[list[bytes | Failure]] = []  # for each group that has been started
        self.result_bytes = 0  # the total size of ``outcomes``
        self.is_complete = False  # every call has an outcome
        self.is_full = False  # there is no memory for more results, so the remaining calls are not run
        self.has_lost_lock = False  # ``Options.held`` does not hold in the applied state
        self.waits: Decision | None = None  # why the last evaluation has not run its call, which is a retry


class Batch(msgspec.Struct):
    """The input and the output of one evaluation."""

    time: Time  # the replicated time of the entry
    wall: float  # the agreed wall clock, in Unix seconds
    room: float  # bytes by which the database may grow
    requests: Sequence[Progress]  # authorized, and only for state machines that the evaluator ``serves``
    activations: Sequence[Definition]  # the classes to make active
    started: int = 0  # how many of the requests the evaluation has reached
    size: int = 0  # bytes of writes and results so far
    is_closed: bool = False  # the entry takes no further call
    exceeds_quota: bool = False  # a call has failed because the database is full
    problems: dict[str, str] = {}  # why an activation has failed, by state machine
    postponed: list[str] = []  # the state machines whose activations wait for their attempts
    log: CallLog = msgspec.field(default_factory=CallLog)

    def close(self) -> None:
        """End the evaluation after the current call. Any thread may call this."""
        self.is_closed = True

    def add_bytes(self, size: int) -> None:
        """Count writes or results, and close the batch if the entry is full."""
        self.size += size
        if self.size >= ENTRY_BYTES:
            self.is_closed = True


class _OverdueTimers(NamedTuple):
    """Bounds the timers of a state machine that an earlier leader may have run in entries that were lost."""

    latest_due: float  # a value of ``Time.elapsed``
    remaining: int  # how many more timers may be among them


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
        self,
        definitions: Mapping[str, Definition],
        applied: MachineRows,
        writes_max: int,
        clock: Callable[[], float],
        member: int,
    ) -> None:
        #: The active schema of each state machine.
        self.schemas = stored_schemas(applied.groups)
        #: The replicated time of the latest entry.
        self.time = stored_time(applied.groups)
        #: The term and the number of the latest entry, which the next entry names as its predecessor.
        self.last = applied.last
        self._writes_max = writes_max
        self._clock = clock
        self._rows = PendingRows(applied.groups)
        self._large_fields: set[tuple[str, bytes]] = set()  # for which the log has a warning
        self.lifecycle = Lifecycle(self._rows)
        self._sessions: Sessions | None = None  # the first evaluation builds this index
        self._fences: list[Fence] = []  # the locks that must still be held when the next entry is applied
        self._keys_expire_at = 0.0  # when to look for expired idempotency keys, as ``Time.elapsed``
        self.attempts = Attempts(self._rows, member)
        #: The state machines with a timer or a rewrite that is due once ``attempts.replicating`` is cleared.
        self.waiting_timers: set[str] = set()
        self._overdue: dict[str, _OverdueTimers] = {}  # by state machine
        self._have_timers_changed = False  # ``next_timer`` must be computed again
        #: By state machine: until when its first timer cannot run, as ``Time.elapsed``.
        self._blocked_until: dict[str, float] = {}
        #: By state machine: this member's class, if it has the active schema, and the rewriter of its values.
        self._served: dict[str, Definition] = {}
        self._rewriters: dict[str, Rewriter] = {}
        for name, definition in definitions.items():
            # A class with another schema cannot read the rows until it has been activated.
            if definition.schema == self.schemas.get(name):
                self._start_serving(definition)
        #: When a timer or a rewrite is due, as ``Time.elapsed``; None: there is none. 0: not known yet.
        self.next_timer: float | None = 0.0 if self._served else None

    def _start_serving(self, definition: Definition) -> None:
        """Accept calls and rewrite old values for a class whose schema is the active one."""
        name = definition.name
        bound = definition.bind(self.schemas[name])
        self._served[name] = bound
        self._rewriters[name] = Rewriter(bound, self._rows, self.schemas)

    def serves(self, machine: str) -> bool:
        """Return whether this member has the class of a state machine, with the active schema."""
        return machine in self._served

    def evaluate(self, batch: Batch) -> Job:
        """Evaluate the activations, the due timers and the requests, until the entry is full or closed."""
        self.time = batch.time
        now = batch.time.elapsed
        if self._sessions is None:
            self._sessions = Sessions(self._rows)
        sessions = self._sessions
        sessions.expire(now)
        if now >= self._keys_expire_at:
            self._expire_keys(now)

        for definition in batch.activations:
            yield from self._activate(batch, definition)

        is_timer_due = self.next_timer is not None and self.next_timer <= now
        # ``waiting_timers`` has the state machines whose timer or rewrite had to wait for an attempt to be
        # replicated. Try them again; one that must still wait adds itself back.
        if is_timer_due or self.waiting_timers:
            self.waiting_timers = set()
            self._have_timers_changed = True
            for name in sorted(self._served):
                yield from self._fire_timers(batch, name)
                yield from self._rewrite(batch, name)
        if self.lifecycle.has_work:
            # An unfinished deletion, import or renaming may have rows to delete or move.
            self.lifecycle.advance()

        # The first request is served even if the timers have filled the entry, so they cannot starve it.
        for progress in batch.requests:
            batch.started += 1
            yield from self._serve(batch, progress, sessions)
            if batch.is_closed:
                break
        if self._have_timers_changed:
            self._find_next_timer()

    def _find_next_timer(self) -> None:
        """Set ``next_timer`` to when the earliest timer or batch of a rewrite can run."""
        due_times = []
        for name in self._served:
            timer_due = TimerQueue(self._rows, name).next_due()
            rewrite_due = self._rewriters[name].next_due()
            if name in self.waiting_timers:
                continue  # it waits for an entry, not for a time
            if timer_due is not None:
                # A due timer may be blocked for a while, for example because the database is full.
                due_times.append(max(timer_due, self._blocked_until.get(name, 0.0)))
            if rewrite_due is not None:
                due_times.append(rewrite_due)
        self.next_timer = min(due_times, default=None)
        self._have_timers_changed = False

    def take_entry(self, term: int, number: int, auth_revision: int) -> Writes:
        """Return the writes since the last entry. ``number`` must exceed all that this term has used."""
        self._rows.write(TIME, b"", encode(self.time))
        previous = self.last
        self.last = (term, number)
        fences = self._fences
        self._fences = []
        return Writes(self.last, previous, auth_revision, self._rows.take_writes(), fences)

    @property
    def has_writes(self) -> bool:
        """Whether there are writes since the last entry."""
        return self._rows.has_writes

    def _expire_keys(self, now: float) -> None:
        """Delete a bounded number of expired idempotency keys, and schedule the next deletion."""
        for name in sorted(self._served):
            has_more = IdempotencyKeys(self._rows, name).expire(now)
            if has_more:
                self._keys_expire_at = now  # the next entry continues
                return
        self._keys_expire_at = now + _KEY_EXPIRY_INTERVAL_SECONDS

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
        # If the process ends inside the call, this token lets the member report that to the next leader.
        call.attempt = self.attempts.token(suspected)
        outcome = yield call
        # The call has an outcome, so the same entry deletes the record of its attempt.
        self.attempts.forget(suspected)
        return outcome

    def _activate(self, batch: Batch, definition: Definition) -> Job:
        """Make a class the active one, or note in ``batch`` why that has failed or must wait."""
        name = definition.name
        stored_schema = self.schemas.get(name)
        suspected = None
        # ``stored_schema`` is None for a new state machine, which has no state to check or to upgrade.
        if stored_schema is not None:
            # The vote was on the applied rows. A command may have set a timer or emitted an event since.
            contents = contents_of(self._rows, name, stored_schema)
            candidate = definition.candidate(self._writes_max)
            reason = why_unreadable(candidate, name, stored_schema, contents)
            if reason:
                batch.problems[name] = reason
                return
            if definition.has_upgrade:
                suspected = _upgrade_suspect(definition)

        call = Activation(Scope(definition, self._rows, self.time, self._writes_max), stored=stored_schema)
        outcome = yield from self._attempt(call, suspected)
        if outcome is Decision.GIVE_UP:
            batch.problems[name] = f"{call.name} {GIVEN_UP}: change it, or raise the version"
            return
        if isinstance(outcome, Decision):
            # The upgrade must wait, for an attempt to be replicated or for a member's report on the last one.
            batch.postponed.append(name)
            return

        # Exempt from the quota: in a full database, only the new class can run the commands that free space.
        failure = self._commit(batch, call, outcome, freed=inf)  # as if it had freed unlimited space
        if failure is not None:
            batch.problems[name] = failure.message
            return
        # The activation has computed the new active schema, which also tells how each field is stored.
        self.schemas[name] = call.scope.definition.active
        self._start_serving(definition)
        # An import or a renaming may overwrite a state machine that still has only its initial rows.
        if stored_schema is None:
            self.lifecycle.record_initial_state(name)
        self.next_timer = 0.0  # the new class may have timers or values to rewrite

    def _rewrite(self, batch: Batch, machine: str) -> Job:
        """Convert the next old values of a state machine, if its rewrite is due."""
        rewriter = self._rewriters[machine]
        now = self.time.elapsed
        due = rewriter.next_due()
        if due is None or due > now or batch.is_closed:
            return

        call, suspected = rewriter.next_batch(self._scope(machine), self.attempts)
        began = self._clock()
        outcome = yield from self._attempt(call, suspected)
        if outcome is Decision.GIVE_UP:
            error = rewriter.give_up(call)
            batch.log.log(call.name, error)
            return
        if outcome is Decision.AWAIT_MEMBER:
            # A member must first report on its earlier attempt of this batch, so look again shortly.
            rewriter.paused_until = now + _ANSWER_POLL_SECONDS
            return
        if isinstance(outcome, Decision):
            # An attempt is being replicated. A later evaluation tries again.
            self.waiting_timers.add(machine)
            return

        is_single_value = call.values == 1  # ``values`` is the most that the batch may convert
        if is_single_value and _has_run_and_failed(outcome):
            # This very value makes its conversion fail or hang. Record that, and move past it.
            failure = batch.log.failure_in(call, outcome)
            assert failure is not None
            outcome = call.skip(failure.message)
        failure = self._commit(batch, call, outcome)
        if failure is not None:
            # The batch as a whole has failed. Continue later with single values, which isolates a harmful
            # one.
            rewriter.slow_down(now + _BLOCKED_SECONDS)
            return
        assert isinstance(outcome, Outcome)
        error = rewriter.record(call, outcome, seconds=self._clock() - began)
        if error:
            batch.log.log(call.name, error)

    def _fire_timers(self, batch: Batch, machine: str) -> Job:
        """Run each due timer as a command. The same entry removes the timer, so it fires exactly once."""
        now = self.time.elapsed
        if machine not in self._overdue:
            # This is the first time that this evaluator fires timers of this state machine.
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
                # An earlier leader can have run only a bounded number of timers in lost entries, so count
                # this one off. Once none remain, timers run without the cost of recording their attempts.
                overdue = self._overdue[machine]
                self._overdue[machine] = _OverdueTimers(overdue.latest_due, overdue.remaining - 1)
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
            # A member must first report on its earlier attempt of this timer, so look again shortly.
            self._blocked_until[machine] = self.time.elapsed + _ANSWER_POLL_SECONDS
            return False
        if isinstance(outcome, Decision):
            # An attempt is being replicated. A later evaluation tries again.
            self.waiting_timers.add(machine)
            return False

        # Remove the timer before the command's writes are added, because the command may set a new timer with
        # the same name. After a failure, the code below puts it back if it is to be retried.
        timers = TimerQueue(self._rows, machine)
        freed_bytes = timers.remove(timer)
        failure = self._commit(batch, call, outcome, freed_bytes)
        errors = 0 if failure is None else 1
        batch.log.count(machine, function.name, calls=1, errors=errors, seconds=self._clock() - began)
        had_no_thread = isinstance(outcome, Interrupted) and not outcome.has_run
        if failure is _NO_SPACE or had_no_thread:
            # The command is not at fault, so the timer is put back without counting a failure.
            timers.put(timer)
            self._blocked_until[machine] = self.time.elapsed + _BLOCKED_SECONDS
            return False
        if failure is not None:
            self._handle_failed_timer(batch, machine, timer, failure)
        return True

    def _suspect_timers(self, machine: str) -> None:
        """Treat the timers that are due about now as suspects: an earlier leader may have stopped in one."""
        self._overdue[machine] = _OverdueTimers(
            latest_due=self.time.elapsed + TOLERANCE_SECONDS,
            remaining=ENTRIES_IN_FLIGHT * TIMERS_PER_ENTRY,
        )

    def _as_suspect(self, machine: str, timer: Timer) -> Suspect | None:
        """Return the suspect for a due timer; None if no earlier leader can have run it."""
        # A timer is a suspect if it was due when an earlier leader may have run it (``_suspect_timers``), or
        # if the log has an attempt of it without an outcome.
        overdue = self._overdue[machine]
        is_overdue = overdue.remaining > 0 and timer.due <= overdue.latest_due
        if not is_overdue and not self._rows[machine + ATTEMPTS]:
            return None  # the usual case needs no hash
        suspected = suspect(machine, "timer", timer.name, timer.method, timer.arguments)
        if is_overdue or self.attempts.has(suspected):
            return suspected
        return None

    def _handle_failed_timer(
        self, batch: Batch, machine: str, timer: Timer, failure: Failure, *, is_given_up: bool = False
    ) -> None:
        """Log the failure of a timer. Unless it raised ``Rejected``, store it for a retry or as suspended.

        Args:
            is_given_up: The timer may have stopped members, so it is suspended without further retries.
        """
        if failure.is_declared:
            consequence = "has ended"
        else:
            now = self.time.elapsed
            timers = TimerQueue(self._rows, machine)
            failed = timers.put_failed(timer, now, failure.message, suspend=is_given_up)
            consequence = "is suspended" if failed.is_suspended else f"is retried in {failed.due - now:.1f} s"
            # The timer's row is written again, which takes space in the entry.
            batch.add_bytes(len(timer.name) + len(timer.arguments))
        text = f"the timer {timer.name!r} failed and {consequence}: {failure.message}"
        batch.log.log(f"{machine}.{timer.method}", text)

    def _change_timers(self, batch: Batch, progress: Progress) -> None:
        """Retry or cancel timers for an operator until the entry is full, and update ``progress``."""
        # Such a request has a single group, whose "arguments" are the names of the timers.
        calls = progress.request.groups[0]
        names = calls.arguments
        if not progress.outcomes:
            progress.outcomes.append([])
        outcomes = progress.outcomes[0]
        self._have_timers_changed = True
        # Earlier entries may have handled some of the names, so continue after them.
        for name in names[len(outcomes) :]:
            outcome = self._change_timer(batch, progress.request.action, calls.machine, name)
            outcomes.append(outcome)
            if batch.size >= ENTRY_BYTES:
                batch.is_closed = True
                break
        progress.is_complete = len(outcomes) == len(names)

    def _change_timer(self, batch: Batch, action: Action, machine: str, name: str) -> bytes | Failure:
        """Cancel one timer, or retry it if it has failed. Return the outcome for the operator."""
        timers = TimerQueue(self._rows, machine)
        timer = timers.get(name)
        if timer is None:
            return Failure(Status.NOT_FOUND, f"{machine} has no timer {name[:100]!r}")
        if action == Action.CANCEL_TIMERS:
            timers.remove(timer)
        elif timer.failures:
            timers.retry(timer, self.time.elapsed)
            # The timer's row is written again, which takes space in the entry.
            batch.size += len(timer.name) + len(timer.arguments)
        else:
            text = f"the timer {name[:100]!r} has not failed, and must not fire early"
            return Failure(Status.FAILED_PRECONDITION, text)
        # A successful outcome is a result in JSON, and this action has none.
        return b"null"

    def _serve(self, batch: Batch, progress: Progress, sessions: Sessions) -> Job:
        """Start or continue a request. It stays incomplete if the entry fills up or a call must wait."""
        request = progress.request
        outcomes = progress.outcomes
        if request.action == Action.OPEN_SESSION:
            sessions.open(request.user.name, request.groups[0].session, self.time.elapsed)
        elif request.action == Action.MANAGE:
            outcomes.append([self._manage(batch, request)])
        elif request.options is not None and request.options.subscription is not None:
            outcomes.append([self._change_subscription(batch, progress, request.options)])
        elif request.action == Action.RESET_TIME:
            # ``elapsed`` must never decrease, because timers depend on it. Commands see ``elapsed - shift``,
            # so this shift sets their time back to the wall clock.
            ahead_of_wall_clock = max(0.0, self.time.elapsed - batch.wall)
            self.time = Time(self.time.elapsed, shift=ahead_of_wall_clock)
        elif request.action in _TIMER_ACTIONS:
            # This may take several entries, so it sets ``is_complete`` itself.
            self._change_timers(batch, progress)
            return
        else:
            # An earlier entry may have ended inside the last group that has outcomes, so resume there.
            first_group = max(0, len(outcomes) - 1)
            for index in range(first_group, len(request.groups)):
                calls = request.groups[index]
                if index == len(outcomes):
                    outcomes.append([])
                if len(outcomes[index]) == len(calls.arguments):
                    continue
                yield from self._run_calls(batch, progress, calls, sessions)
                if progress.waits:
                    return
                if batch.is_closed:
                    has_more_calls = len(outcomes[index]) < len(calls.arguments)
                    has_more_groups = index + 1 < len(request.groups)
                    if has_more_calls or has_more_groups:
                        return
        progress.is_complete = True

    def _manage(self, batch: Batch, request: Request) -> bytes | Failure:
        """Start or continue an import, a renaming or a deletion. Return the encoded ``ManageResponse``."""
        # End the entry: the later requests were admitted for a state machine that may now be gone.
        batch.close()
        message = ManageRequest.FromString(request.message)
        try:
            response = self.lifecycle.serve(message, request.user.name, batch.room, self.time.shift)
        except RpcRejected as error:
            if error is NO_SPACE:
                # This makes the leader raise the NOSPACE alarm.
                batch.exceeds_quota = True
            return Failure(error.code, error.message)
        return response.SerializeToString()

    def _run_calls(self, batch: Batch, progress: Progress, calls: Calls, sessions: Sessions) -> Job:
        """Run the remaining calls of one group until the entry is full, and store their outcomes."""
        request = progress.request
        outcomes = progress.outcomes[-1]
        scope = self._scope(calls.machine)
        function = scope.definition.methods.get(calls.method)
        # The calls that are not run, by position: a failure, or the key of the row with the stored outcome.
        skipped = sessions.known(request.user.name, calls) if calls.session else {}
        progress.waits = None
        first_position = len(outcomes)  # an earlier entry may have run the calls before it
        error_count = 0
        began = self._clock()

        for position in range(first_position, len(calls.arguments)):
            result: bytes | Failure
            if progress.is_full or progress.result_bytes > RESULT_BYTES_MAX:
                # The response cannot hold more results, so the remaining calls fail without running.
                # The session does not store this failure, so the call can be sent again unchanged.
                result = _RESPONSE_FULL
                skipped[position] = result
            elif position in skipped:
                result = _stored_outcome(batch, sessions, calls, position, skipped[position])
            elif request.options is not None or request.is_retry:  # such a request has only one call
                single_result = yield from self._run_single(batch, progress, scope, function)
                if single_result is None:
                    # The call is a suspect that must wait, and ``progress.waits`` tells why.
                    return
                result = single_result
                if type(result) is Failure:
                    error_count += 1
            elif function is None:
                result = unknown_method(scope.definition, calls.method)
            else:
                call = Transaction(scope, function, calls.arguments[position])
                outcome = yield call
                failure = self._commit(batch, call, outcome)
                if failure is None:
                    result = outcome.result  # type: ignore[union-attr]
                else:
                    result = failure
                    error_count += 1
            outcomes.append(result)
            progress.result_bytes += len(result) if type(result) is bytes else size_of(result)
            if batch.is_closed:
                break

        # The session and the metrics record only the calls that have run.
        if skipped:
            sequences, new_outcomes = _without_skipped(calls, outcomes, first_position, skipped)
        else:
            sequences = calls.sequences[first_position : len(outcomes)]
            new_outcomes = outcomes[first_position:]
        if new_outcomes and calls.session:
            sessions.record(request.user.name, calls, sequences, new_outcomes, self.time.elapsed)
        if new_outcomes and function is not None:
            batch.log.count(
                calls.machine, function.name, len(new_outcomes), error_count, self._clock() - began
            )

    def _run_single(
        self, batch: Batch, progress: Progress, scope: Scope, function: Function | None
    ) -> Generator[Transaction, Outcome | Interrupted, bytes | Failure | None]:
        """Run a call that has options or is a retry, and return its outcome; None if it must wait."""
        request = progress.request
        calls = request.groups[0]
        options = request.options or Options()
        keys = IdempotencyKeys(self._rows, calls.machine)
        keyed_call = None
        if options.idempotency_key:
            keyed_call = KeyedCall(request.user.name, options.idempotency_key, calls)
            # Look up the key before any check. A repetition must get the earlier outcome even if the class
            # has lost the command since, or the caller has lost its lock.
            earlier_outcome = keys.find(keyed_call)
            if earlier_outcome is not None:
                batch.add_bytes(size_of(earlier_outcome))
                return earlier_outcome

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
        # A client retries when it got no response, which may be because this call stopped the leader.
        suspected = _call_suspect(request) if request.is_retry else None
        outcome = yield from self._attempt(call, suspected)
        if outcome is Decision.GIVE_UP:
            batch.log.log(call.name, GIVEN_UP)
            return unexpected(f"{call.name} {GIVEN_UP}")
        if isinstance(outcome, Decision):
            # The call has not run. It waits for its attempt to be replicated, or for a member's report.
            progress.waits = outcome
            return None
        if request.is_retry and isinstance(outcome, Outcome) and outcome.timers:
            # The earlier leader may have stopped in a timer that this call set, and lost both entries.
            self._suspect_timers(calls.machine)
        failure = self._commit(batch, call, outcome)
        result = outcome.result if failure is None else failure  # type: ignore[union-attr]
        # Store the outcome in the same entry as the writes, so that a repetition of the key gets it.
        if keyed_call is not None:
            written_bytes = keys.record(keyed_call, result, self.time.elapsed)
            batch.add_bytes(written_bytes)
        return result

    def _change_subscription(self, batch: Batch, progress: Progress, options: Options) -> bytes | Failure:
        """Open, acknowledge or remove a named subscription, and return its position as JSON."""
        assert options.subscription is not None
        if not self._require_lock(batch, progress, options):
            return NOT_HELD
        machine = progress.request.groups[0].machine
        result = change_subscription(self._rows, machine, options.subscription, options.held)
        if isinstance(result, Failure):
            return result
        return b"%d" % result

    def _require_lock(self, batch: Batch, progress: Progress, options: Options) -> bool:
        """Make the entry depend on the lock of a request, if it has one. Return False if that was lost."""
        if progress.has_lost_lock:
            return False
        # Each member checks the entry's fences when it applies it. If a lock was lost by then, the entry has
        # no effect.
        if options.held is not None:
            self._fences.append(options.held)
            batch.add_bytes(len(options.held.key))
        return True

    def _commit(
        self, batch: Batch, call: Transaction, outcome: Outcome | Interrupted, freed: float = 0
    ) -> Failure | None:
        """Add the writes of a successful call to the next entry and return None, or return its failure.

        Args:
            freed: Bytes that were deleted for this call besides its writes, such as the row of its timer.
        """
        # There are three cases: the call was interrupted or has raised an exception, its writes do not fit
        # into the quota, or it has succeeded.
        if type(outcome) is not Outcome or outcome.failure is not None:
            failure = batch.log.failure_in(call, outcome)
            assert failure is not None
            batch.size += len(failure.message) + len(failure.exception)
        elif outcome.size > batch.room and self._needs_space(outcome.writes, batch.room, freed):
            # ``batch.room`` is the free quota. Computing the net growth is slower, so only do it for writes
            # whose full size does not fit.
            batch.exceeds_quota = True
            failure = _NO_SPACE
        else:
            # Update the index of due times first, while the rows still have the timers that are replaced.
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
        """Log a warning for each large ordinary field among the writes, once per field."""
        for group, key, value in writes:
            if group != definition.name or not key or value is None:
                continue  # this does not write an ordinary field
            if len(value) > LARGE_FIELD_BYTES and (group, key) not in self._large_fields:
                self._large_fields.add((group, key))
                batch.log.large_fields.append((f"{group}.{key.decode()}", len(value)))

    def _needs_space(self, writes: Sequence[Write], room: float, freed: float) -> bool:
        """Return whether the writes would grow the database by more than ``room`` bytes.

        A call that shrinks the state is always allowed, even if its events take more space than it frees.

        Args:
            freed: Bytes that were deleted for this call besides its writes.
        """
        state_growth = -freed
        event_growth = 0
        # A write with the key None deletes all rows of its group.
        cleared_groups = {group for group, key, _ in writes if key is None}
        for group in cleared_groups:
            state_growth -= self._rows[group].size

        # If a row is written several times, only its last value takes space.
        last_values = {(group, key): value for group, key, value in writes if key is not None}
        for (group, key), value in last_values.items():
            old_value = None if group in cleared_groups else self._rows[group].get(key)
            growth = _row_bytes(key, value) - _row_bytes(key, old_value)
            if group.endswith((EVENTS, NEWEST_EVENTS)):
                event_growth += growth
            else:
                state_growth += growth

        if state_growth < 0:
            return False
        return state_growth + event_growth > max(room, 0)


def _row_bytes(key: bytes, value: bytes | None) -> int:
    """Return the size of a row; 0 if it does not exist."""
    return 0 if value is None else len(key) + len(value)


def _has_run_and_failed(outcome: Outcome | Interrupted) -> bool:
    """Return whether user code has started and then raised an exception or was interrupted."""
    if isinstance(outcome, Interrupted):
        return outcome.has_run
    return outcome.failure is not None


def _stored_outcome(
    batch: Batch, sessions: Sessions, calls: Calls, position: int, known: bytes | Failure
) -> bytes | Failure:
    """Return the outcome of a call that its session does not allow to run, and count its size in ``batch``.

    Args:
        known: From ``Sessions.known``: a failure, or the key of the row that holds the outcome.
    """
    if isinstance(known, Failure):
        batch.add_bytes(size_of(known))
        return known
    outcome, decoded_bytes = sessions.outcome(known, calls.sequences[position])
    # Nothing is written, but counting the decoded bytes bounds the work of one evaluation.
    batch.add_bytes(max(decoded_bytes, size_of(outcome)))
    return outcome


def _without_skipped(
    calls: Calls, outcomes: Outcomes, first: int, skipped: Container[int]
) -> tuple[list[int], Outcomes]:
    """Return the sequence numbers and the outcomes of the calls from position ``first`` on that have run."""
    positions = [position for position in range(first, len(outcomes)) if position not in skipped]
    sequences = [calls.sequences[position] for position in positions] if calls.session else []
    return sequences, [outcomes[position] for position in positions]


def _call_suspect(request: Request) -> Suspect:
    """Identify a retried call by its arguments, and note which request has sent them."""
    calls = request.groups[0]
    # All retries of one request share its session and sequence number, or its idempotency key.
    request_id: object = (calls.session, calls.sequences)
    if request.options is not None and request.options.idempotency_key:
        request_id = request.options.idempotency_key
    identity = ("call", request.user.name, calls.method, calls.arguments[0])
    return suspect(calls.machine, *identity, request=request_id)


def _upgrade_suspect(definition: Definition) -> Suspect:
    """Identify an upgrade by its code, so that a release which corrects it gets new attempts."""
    identity = code_identity(definition.machine.upgrade)
    return suspect(definition.name, "upgrade", definition.schema.version, identity, is_upgrade=True)
