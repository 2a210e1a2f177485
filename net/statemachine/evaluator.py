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
from .attempts import GIVEN_UP, Attempts, CrashSuspect, Decision, code_identity, identify_suspect
from .call_log import CallLog, UserCodeJob, unknown_method
from .clock import TOLERANCE_SECONDS
from .codec import encode
from .compatibility import contents_of, why_unreadable
from .definition import RESULT_BYTES_MAX, Definition, Function
from .errors import NOT_HELD, RESPONSE_FULL, Failure, Outcomes, outcome_size, unexpected_failure
from .idempotency import IdempotencyKeys, KeyedCall
from .layout import ATTEMPTS, EVENTS, NEWEST_EVENTS, TIME, PendingRows, Time, Timer, Write, stored_time
from .lifecycle import Lifecycle
from .requests import Action, Calls, Options, Request
from .rewrite import RewriteBatch, Rewriter, TimerCall
from .schema import Schema, stored_schemas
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
_BLOCKED_RETRY_SECONDS: Final = 1.0  # Fixed: only a pause between attempts.
# Fixed: only the interval of a poll.
_CRASH_REPORT_POLL_SECONDS: Final = 0.05  # while a timer waits for the member that made its last attempt
_KEY_EXPIRY_INTERVAL_SECONDS: Final = 1  # Fixed: only schedules background work.
_IMMEDIATELY: Final = 0.0  # a due time that has always passed
_TIMER_ACTIONS: Final = (Action.RETRY_TIMERS, Action.CANCEL_TIMERS)
#: The result of a successful action that has nothing to return.
_JSON_NULL: Final = b"null"
_NO_SPACE: Final = Failure(NO_SPACE.code, NO_SPACE.message)
_RESPONSE_FULL: Final = Failure(Status.RESOURCE_EXHAUSTED, RESPONSE_FULL)


class Progress:
    """A request and the outcomes so far. A long request spans several entries."""

    __slots__ = (
        "has_lost_lock",
        "is_complete",
        "is_response_full",
        "outcomes",
        "request",
        "result_bytes",
        "wait_reason",
    )

    def __init__(self, request: Request) -> None:
        self.request = request
        # For each of ``request.groups`` that has started, the JSON result or the failure of each call so far.
        self.outcomes: list[list[bytes | Failure]] = []
        self.result_bytes = 0  # the total size of ``outcomes``
        self.is_complete = False  # every call has an outcome
        # Set by the leader if it holds too many unsent results. The remaining calls then fail without
        # running.
        self.is_response_full = False
        # Set by the leader if the request requires a lock (``Options.held``) that the caller no longer holds.
        self.has_lost_lock = False
        # A retried call may have crashed an earlier leader, so it can have to wait, for example until the log
        # has recorded the new attempt (see ``attempts``). This is the reason; None if the call does not wait.
        self.wait_reason: Decision | None = None


class Batch(msgspec.Struct):
    """The input and the output of one evaluation."""

    time: Time  # the replicated time of the entry
    wall_clock: float  # the agreed wall clock, in Unix seconds
    free_bytes: float  # bytes by which the database may grow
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


class _SuspectTimerRange(msgspec.Struct):
    """The timers of a state machine that an earlier leader may have run in entries that were lost."""

    latest_due: float  # that leader cannot have run a timer that is due later, as ``Time.elapsed``
    remaining: int  # how many more timers that leader can have run; each one that this leader fires uses one

    def includes(self, timer: Timer) -> bool:
        """Return whether the earlier leader may have run ``timer``, which is the next to fire."""
        return self.remaining > 0 and timer.due <= self.latest_due


class _Growth(NamedTuple):
    """The bytes by which some writes would grow the database. A negative number means that it shrinks."""

    state: int  # fields, timers and everything else except events
    events: int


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
        self._writes_max = writes_max
        self._clock = clock

        # The replicated state, including the writes that are not applied yet.
        #: The active schema of each state machine.
        self.schemas = stored_schemas(applied.groups)
        #: The replicated time of the latest entry.
        self.time = stored_time(applied.groups)
        #: The term and the number of the latest entry, which the next entry names as its predecessor.
        self.last = applied.last
        self._rows = PendingRows(applied.groups)
        self.lifecycle = Lifecycle(self._rows)
        self.attempts = Attempts(self._rows, member)
        self._sessions: Sessions | None = None  # the first evaluation builds this index

        self._fences: list[Fence] = []  # the locks that must still be held when the next entry is applied
        self._reported_large_fields: set[tuple[str, bytes]] = set()  # the group and the key of each

        # The state machines that this member can serve, by name.
        self._served: dict[str, Definition] = {}
        self._rewriters: dict[str, Rewriter] = {}
        for name, definition in definitions.items():
            # A class with another schema cannot read the rows until it has been activated.
            if definition.schema == self.schemas.get(name):
                self._start_serving(definition)

        # The schedule of the background work. Times are values of ``Time.elapsed``.
        #: When the next timer or batch of a rewrite is due; None: there is none.
        self.next_due: float | None = _IMMEDIATELY if self._served else None
        self._is_next_due_outdated = False
        #: The state machines whose next timer or rewrite may have crashed an earlier leader. It waits until
        #: the log has recorded that this leader is about to run it.
        self.awaiting_attempt: set[str] = set()
        self._timers_paused_until: dict[str, float] = {}  # by state machine
        #: By state machine, the timers that an earlier leader may have run and crashed in.
        self._suspect_ranges: dict[str, _SuspectTimerRange] = {}
        self._next_key_expiry = _IMMEDIATELY  # when to look for expired idempotency keys

    def _start_serving(self, definition: Definition) -> None:
        """Accept calls and rewrite old values for a class whose schema is the active one."""
        name = definition.name
        bound = definition.bind(self.schemas[name])
        self._served[name] = bound
        self._rewriters[name] = Rewriter(bound, self._rows, self.schemas)

    def serves(self, machine: str) -> bool:
        """Return whether this member has the class of a state machine, with the active schema."""
        return machine in self._served

    def evaluate(self, batch: Batch) -> UserCodeJob:
        """Do the work for one log entry: first the background work, and then the requests of ``batch``.

        This yields each call of user code to the runner of the job, which sends back its outcome. It stops
        early when the batch is closed. ``take_entry`` returns the writes afterward.
        """
        self.time = batch.time
        now = batch.time.elapsed
        if self._sessions is None:
            # Reading all sessions is too slow for ``__init__``, which runs on the event loop.
            self._sessions = Sessions(self._rows)
        sessions = self._sessions
        sessions.expire(now)
        if now >= self._next_key_expiry:
            self._expire_idempotency_keys(now)

        for definition in batch.activations:  # newly deployed classes
            yield from self._activate(batch, definition)
        is_work_due = self.next_due is not None and self.next_due <= now
        # A timer or rewrite that may have crashed an earlier leader waits until the log has recorded the
        # attempt to run it. It has no due time meanwhile, so each evaluation tries it again.
        if is_work_due or self.awaiting_attempt:
            yield from self._run_timers_and_rewrites(batch)
        if self.lifecycle.has_work:  # an operation such as a deletion, which takes several entries
            self.lifecycle.advance_operation()

        # The first request is served even if the timers have closed the batch, so they cannot starve it.
        for progress in batch.requests:
            batch.started += 1
            yield from self._serve(batch, progress, sessions)
            if batch.is_closed:
                break
        if self._is_next_due_outdated:
            self._update_next_due()

    def _run_timers_and_rewrites(self, batch: Batch) -> UserCodeJob:
        """For each state machine, fire the due timers, and then convert some values of an earlier class."""
        # Work that may have crashed an earlier leader waits until the log has recorded the attempt to run it.
        # The calls below fill this set again with the state machines whose work must still wait.
        self.awaiting_attempt = set()
        self._is_next_due_outdated = True
        for machine in sorted(self._served):
            yield from self._fire_timers(batch, machine)
            yield from self._continue_rewrite(batch, machine)

    def _update_next_due(self) -> None:
        """Set ``next_due`` to the earliest time when a timer or a background conversion can run."""
        due_times = []
        for name in self._served:
            timer_due = TimerQueue(self._rows, name).next_due()
            rewrite_due = self._rewriters[name].next_due()
            if name in self.awaiting_attempt:
                # Its work may have crashed an earlier leader, so the log must first record that this leader
                # tries it. The leader resumes the work when that entry takes effect, and not at a set time.
                continue
            if timer_due is not None:
                # The timers may be paused for a while, for example because the database is full.
                due_times.append(max(timer_due, self._timers_paused_until.get(name, 0.0)))
            if rewrite_due is not None:
                due_times.append(rewrite_due)
        self.next_due = min(due_times, default=None)
        self._is_next_due_outdated = False

    def take_entry(self, term: int, number: int, auth_revision: int) -> Writes:
        """Return the payload of the next log entry, and start collecting writes for the one after it.

        The payload has all writes since the previous entry, and the locks that callers must still hold when
        it is applied.

        Args:
            term, number: These identify the entry. ``number`` must exceed that of every earlier entry of this
                term.
            auth_revision: The revision of the permissions under which the calls were authorized.
        """
        # Every entry stores its time, in a group whose only row has an empty key.
        self._rows.write(TIME, b"", encode(self.time))
        # The entry names its predecessor, because its writes are valid only on top of that one's writes.
        previous = self.last
        self.last = (term, number)
        fences = self._fences
        self._fences = []
        return Writes(self.last, previous, auth_revision, self._rows.take_writes(), fences)

    @property
    def has_writes(self) -> bool:
        """Whether there are writes since the last entry."""
        return self._rows.has_writes

    def _expire_idempotency_keys(self, now: float) -> None:
        """Delete a bounded number of expired idempotency keys, and schedule the next deletion."""
        for name in sorted(self._served):
            has_more = IdempotencyKeys(self._rows, name).expire(now)
            if has_more:
                self._next_key_expiry = now  # the next entry continues
                return
        self._next_key_expiry = now + _KEY_EXPIRY_INTERVAL_SECONDS

    def _scope(self, machine: str) -> Scope:
        return Scope(self._served[machine], self._rows, self.time, self._writes_max)

    def _run_if_allowed(
        self, call: Transaction, suspect: CrashSuspect | None
    ) -> Generator[Transaction, Outcome | Interrupted, Outcome | Interrupted | Decision]:
        """Run a call and return its outcome, or return the ``Decision`` that keeps it from running.

        A call that may have crashed an earlier leader must wait until the log has recorded this attempt, and
        is rejected after too many attempts. Thus one call cannot crash every new leader.

        This generator runs no user code itself: it yields the call, and its driver sends back the outcome.

        Args:
            suspect: The identity under which the attempts are counted. With None, the call always runs.
        """
        if suspect is None:
            return (yield call)
        decision = self.attempts.decide(suspect, self.time.elapsed)
        if decision is not Decision.RUN:
            return decision
        # The token names this attempt. With it, the next leader can ask this member whether it crashed in it.
        call.attempt = self.attempts.token(suspect)
        outcome = yield call
        # The call has an outcome, so the same entry deletes the record of its attempt.
        self.attempts.forget(suspect)
        return outcome

    def _activate(self, batch: Batch, definition: Definition) -> UserCodeJob:
        """Make a class the active one, which runs its ``upgrade``.

        If that fails or must wait, the state machine is listed in ``batch.problems`` or ``batch.postponed``.
        This generator yields the call that runs the user's code, and receives its outcome.
        """
        name = definition.name
        previous_schema = self.schemas.get(name)  # None: the state machine is new
        # An ``upgrade`` may crash the leader. As a *suspect*, it runs only after the log has recorded the
        # attempt, and is given up after repeated crashes.
        suspect = None
        if previous_schema is not None:
            reason = self._why_unreadable(definition, previous_schema)
            if reason:
                batch.problems[name] = reason
                return
            if definition.has_upgrade:
                suspect = _upgrade_suspect(definition)

        scope = Scope(definition, self._rows, self.time, self._writes_max)
        activation = Activation(scope, previous_schema=previous_schema)
        outcome = yield from self._run_if_allowed(activation, suspect)
        if outcome is Decision.GIVE_UP:
            batch.problems[name] = f"{activation.name} {GIVEN_UP}: change it, or raise the version"
            return
        if isinstance(outcome, Decision):  # any other decision makes the upgrade wait
            batch.postponed.append(name)
            return
        self._finish_activation(batch, definition, activation, outcome)

    def _finish_activation(
        self, batch: Batch, definition: Definition, activation: Activation, outcome: Outcome | Interrupted
    ) -> None:
        """Add the writes of an activation to the entry, and start to serve its class ``definition``.

        If the activation has failed, record the reason in ``batch.problems`` instead.
        """
        name = definition.name
        # Infinite ``freed_bytes`` exempt the activation from the quota. Otherwise a full database could not
        # activate the class whose commands would free space.
        failure = self._add_to_entry(batch, activation, outcome, freed_bytes=inf)
        if failure is not None:
            batch.problems[name] = failure.message
            return
        self.schemas[name] = activation.new_schema
        self._start_serving(definition)
        is_new_machine = activation.previous_schema is None
        if is_new_machine:
            # An import or a renaming may overwrite a state machine that still has only these initial rows.
            self.lifecycle.record_initial_state(name)
        self.next_due = _IMMEDIATELY  # the new class may have timers or values to rewrite

    def _why_unreadable(self, definition: Definition, active_schema: Schema) -> str:
        """Return why a new class cannot read the leader's rows; "" if it can.

        The members have agreed on the class by looking at the applied rows. It is checked again because a
        command may have set a timer or emitted an event since.
        """
        contents = contents_of(self._rows, definition.name, active_schema)
        candidate = definition.candidate(self._writes_max)
        return why_unreadable(candidate, definition.name, active_schema, contents)

    def _continue_rewrite(self, batch: Batch, machine: str) -> UserCodeJob:
        """Convert some of the values that an earlier class has stored, if the next conversion is due.

        The conversions run as one call. This yields that call to the runner of user code, and receives its
        outcome.
        """
        rewriter = self._rewriters[machine]
        now = self.time.elapsed
        due = rewriter.next_due()
        if due is None or due > now or batch.is_closed:
            return

        # ``suspect`` is None unless the call may have crashed an earlier leader. Such a call may have to
        # wait, and ``_run_if_allowed`` then returns a ``Decision`` in place of an outcome.
        call, suspect = rewriter.next_batch(self._scope(machine), self.attempts)
        started_at = self._clock()
        outcome = yield from self._run_if_allowed(call, suspect)
        if not isinstance(outcome, Decision):
            self._finish_rewrite_batch(batch, rewriter, call, outcome, started_at)
            return

        if outcome is Decision.GIVE_UP:  # it has crashed too many leaders
            error = rewriter.give_up(call)
            batch.log.record_error(call.name, error)
        elif outcome is Decision.AWAIT_MEMBER:  # the earlier leader has yet to report whether it crashed
            rewriter.paused_until = now + _CRASH_REPORT_POLL_SECONDS
        else:  # the log must first record that this leader is about to run the call
            self.awaiting_attempt.add(machine)

    def _finish_rewrite_batch(
        self,
        batch: Batch,
        rewriter: Rewriter,
        call: RewriteBatch,
        outcome: Outcome | Interrupted,
        started_at: float,
    ) -> None:
        """Add the values that ``call`` has converted to the entry, and schedule the rest of the rewrite.

        If a conversion hangs, the whole call times out, and it is unknown which value was at fault. The
        rewrite then continues with one value per call. When such a call fails too, its value is skipped.
        """
        has_single_value = call.values_max == 1
        has_found_faulty_value = has_single_value and _has_run_and_failed(outcome)
        if has_found_faulty_value:
            failure = batch.log.log_and_return_failure(call, outcome)
            assert failure is not None
            # Replace the failure by a successful outcome that leaves the value unconverted and moves on.
            outcome = call.skip_value(failure.message)

        failure = self._add_to_entry(batch, call, outcome)
        if failure is not None:  # the call has failed, or the database is full; nothing was written
            rewriter.retry_with_one_value(at=self.time.elapsed + _BLOCKED_RETRY_SECONDS)
            return
        assert isinstance(outcome, Outcome)
        # A conversion that only raises does not fail the call. Such errors are reported after the last value.
        conversion_error = rewriter.record_success(call, outcome, seconds=self._clock() - started_at)
        if conversion_error:
            batch.log.record_error(call.name, conversion_error)

    def _fire_timers(self, batch: Batch, machine: str) -> UserCodeJob:
        """Run the due timers of a state machine in order, until one must wait or the entry is full."""
        now = self.time.elapsed
        is_first_time_on_this_leader = machine not in self._suspect_ranges
        if is_first_time_on_this_leader:
            # The previous leader may have crashed in one of the due timers. They become *suspects*: the log
            # records each attempt to run one, so that a timer which keeps crashing leaders can be suspended.
            self._mark_due_timers_as_suspects(machine)
        if self._timers_paused_until.get(machine, 0.0) > now:
            return

        scope = self._scope(machine)
        timers = TimerQueue(self._rows, machine)
        for _ in range(TIMERS_PER_ENTRY):
            timer = timers.first_due(now)
            if timer is None:
                return
            suspect = self._timer_suspect(machine, timer)
            is_handled = yield from self._fire_timer(batch, scope, timer, suspect)
            if not is_handled:
                return
            if suspect is not None:
                # The previous leader can have run only a limited number of timers without committing them.
                # Once this leader has got past that many, the later timers are no longer suspects.
                self._suspect_ranges[machine].remaining -= 1
            if batch.is_closed:
                return

    def _fire_timer(
        self, batch: Batch, scope: Scope, timer: Timer, suspect: CrashSuspect | None
    ) -> Generator[Transaction, Outcome | Interrupted, bool]:
        """Run the command of a due timer, or record why it has failed.

        Return whether the timer was handled. If not, it is still due, and the later timers must wait too.
        This yields the command to the runner of the job, which sends back its outcome.

        Args:
            suspect: Identifies the timer if it may have crashed an earlier leader; otherwise None. Each
                attempt to run such a timer is first recorded in the log, so that crashes can be counted.
        """
        machine = scope.definition.name
        function = scope.definition.methods.get(timer.method)
        if function is None or function.is_query:
            # During a deployment, a leader with newer code may have set a timer for a command that this
            # member lacks. The timer fails and is retried later, when the leader may have that command.
            missing = unexpected_failure(f"the leader's class has no command {timer.method}")
            self._handle_failed_timer(batch, machine, timer, missing)
            return True

        call = TimerCall(scope, function, timer.arguments, timer=timer)
        started_at = self._clock()
        outcome = yield from self._run_if_allowed(call, suspect)
        if not isinstance(outcome, Decision):
            return self._finish_timer(batch, call, outcome, started_at)

        # The command has not run, because it may have crashed an earlier leader.
        if outcome is Decision.GIVE_UP:  # too many attempts have failed
            assert suspect is not None
            self.attempts.forget(suspect)  # so that the timer gets new attempts if an operator retries it
            given_up = unexpected_failure(f"{call.name} {GIVEN_UP}")
            self._handle_failed_timer(batch, machine, timer, given_up, is_given_up=True)
            return True
        if outcome is Decision.AWAIT_MEMBER:  # that leader has not yet reported whether it crashed in it
            self._timers_paused_until[machine] = self.time.elapsed + _CRASH_REPORT_POLL_SECONDS
        else:  # the log must first record this leader's attempt
            self.awaiting_attempt.add(machine)
        return False

    def _finish_timer(
        self, batch: Batch, call: TimerCall, outcome: Outcome | Interrupted, started_at: float
    ) -> bool:
        """Remove a timer in the same entry as the writes of its command, so that it fires exactly once.

        Return False if the timer is still due, because the database is full or the member could not start the
        command. If the command itself has failed, ``_handle_failed_timer`` ends, postpones or suspends the
        timer, and the result is True.
        """
        timer = call.timer
        assert timer is not None and call.function is not None
        machine = call.scope.definition.name
        timers = TimerQueue(self._rows, machine)
        # The removal comes first, because the command may have set a new timer with the same name.
        freed_bytes = timers.remove(timer)
        failure = self._add_to_entry(batch, call, outcome, freed_bytes)
        errors = 0 if failure is None else 1
        batch.log.record_metrics(
            machine, call.function.name, calls=1, errors=errors, seconds=self._clock() - started_at
        )
        if failure is None:
            return True

        could_not_start = isinstance(outcome, Interrupted) and not outcome.has_run
        if failure is _NO_SPACE or could_not_start:
            # The command is not at fault, so the timer is put back without counting a failure. Timers fire in
            # order, so all timers of this state machine pause before the next try.
            timers.put(timer)
            self._timers_paused_until[machine] = self.time.elapsed + _BLOCKED_RETRY_SECONDS
            return False
        self._handle_failed_timer(batch, machine, timer, failure)
        return True

    def _mark_due_timers_as_suspects(self, machine: str) -> None:
        """Mark the timers that an earlier leader may have run, because one of them may have crashed it.

        The log records an attempt before a marked timer runs, so that one which keeps crashing leaders is
        given up. The earlier leader's last entries may be lost, so the log does not show what it has run.
        """
        # Mark the timers that were due on that leader's clock, which may have been slightly ahead. Mark only
        # as many as fit into the entries that it can have had in flight.
        self._suspect_ranges[machine] = _SuspectTimerRange(
            latest_due=self.time.elapsed + TOLERANCE_SECONDS,
            remaining=ENTRIES_IN_FLIGHT * TIMERS_PER_ENTRY,
        )

    def _timer_suspect(self, machine: str, timer: Timer) -> CrashSuspect | None:
        """Identify a due timer as a possible cause of an earlier leader's crash; None if it cannot be one.

        It can be one if it was already due when the leader changed, or if the log has recorded an attempt to
        run it but no outcome. The result holds the key of the row that counts those attempts.
        """
        was_due_for_earlier_leader = self._suspect_ranges[machine].includes(timer)
        if not was_due_for_earlier_leader and not self._rows[machine + ATTEMPTS]:
            return None  # a shortcut: no such row exists, and ``identify_suspect`` computes a costly hash
        suspect = identify_suspect(machine, "timer", timer.name, timer.method, timer.arguments)
        if was_due_for_earlier_leader or self.attempts.is_recorded(suspect):
            return suspect
        return None

    def _handle_failed_timer(
        self, batch: Batch, machine: str, timer: Timer, failure: Failure, *, is_given_up: bool = False
    ) -> None:
        """Log the failure of a timer. Unless it raised ``Rejected``, store it for a retry or as suspended.

        Args:
            is_given_up: Too many leaders seem to have crashed in the timer's command, so suspend the timer
                now. A suspended timer stays stored, but fires only if an operator retries it.
        """
        if failure.is_deliberate_rejection:
            # The command has raised ``Rejected``. The caller has removed the timer, and it stays removed.
            consequence = "has ended"
        else:
            now = self.time.elapsed
            timers = TimerQueue(self._rows, machine)
            failed = timers.put_failed(timer, now, failure.message, suspend=is_given_up)
            consequence = "is suspended" if failed.is_suspended else f"is retried in {failed.due - now:.1f} s"
            # The timer's row is written again, which takes space in the entry.
            batch.add_bytes(len(timer.name) + len(timer.arguments))
        text = f"the timer {timer.name!r} failed and {consequence}: {failure.message}"
        batch.log.record_error(f"{machine}.{timer.method}", text)

    def _change_timers(self, batch: Batch, progress: Progress) -> None:
        """Retry or cancel timers for an operator until the entry is full, and update ``progress``."""
        # Such a request has a single group, whose "arguments" are the names of the timers.
        calls = progress.request.groups[0]
        names = calls.arguments
        if not progress.outcomes:
            progress.outcomes.append([])
        outcomes = progress.outcomes[0]
        self._is_next_due_outdated = True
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
        elif timer.failures > 0:  # the action is RETRY_TIMERS
            timers.retry(timer, self.time.elapsed)
            # The timer's row is written again, which takes space in the entry.
            batch.size += len(timer.name) + len(timer.arguments)
        else:
            text = f"the timer {name[:100]!r} has not failed, and must not fire early"
            return Failure(Status.FAILED_PRECONDITION, text)
        return _JSON_NULL

    def _serve(self, batch: Batch, progress: Progress, sessions: Sessions) -> UserCodeJob:
        """Start or continue a request, and append the outcomes of its calls to ``progress``.

        The request stays incomplete if ``batch``, the log entry being built, fills up or a call must wait. A
        later entry continues it. This generator yields each call of user code, and receives its outcome.
        """
        request = progress.request
        # A change of a subscription has the action CALL too, so only its options identify it.
        is_subscription_change = request.options is not None and request.options.subscription is not None
        if request.action != Action.CALL or is_subscription_change:
            self._serve_without_user_code(batch, progress, sessions)
            return

        # A request consists of groups of calls. Each group that has been started has a list of outcomes.
        outcomes_by_group = progress.outcomes
        # An earlier entry may have ended inside the last of those groups, so resume there.
        first_group = max(0, len(outcomes_by_group) - 1)
        for index in range(first_group, len(request.groups)):
            calls = request.groups[index]
            if index == len(outcomes_by_group):
                outcomes_by_group.append([])
            outcomes = outcomes_by_group[index]
            if len(outcomes) == len(calls.arguments):
                continue  # every call of this group has an outcome
            yield from self._run_calls(batch, progress, calls, sessions)
            if progress.wait_reason is not None:
                return
            if batch.is_closed:
                has_more_calls = len(outcomes) < len(calls.arguments)
                has_more_groups = index + 1 < len(request.groups)
                if has_more_calls or has_more_groups:
                    return
        progress.is_complete = True

    def _serve_without_user_code(self, batch: Batch, progress: Progress, sessions: Sessions) -> None:
        """Serve a request that calls no method of a state machine, and update ``progress``.

        Opening a session and resetting the time have no result, so they only mark the request as complete.
        The other requests also append their results or failures to ``progress.outcomes``.
        """
        request = progress.request
        if request.action == Action.OPEN_SESSION:
            session_id = request.groups[0].session
            sessions.open(request.user.name, session_id, self.time.elapsed)
        elif request.action == Action.MANAGE:
            progress.outcomes.append([self._serve_lifecycle_request(batch, request)])
        elif request.options is not None and request.options.subscription is not None:
            # A change of a subscription has the action CALL too, so only its options identify it.
            progress.outcomes.append([self._change_subscription(batch, progress, request.options)])
        elif request.action == Action.RESET_TIME:
            self._reset_time(batch.wall_clock)
        else:
            assert request.action in _TIMER_ACTIONS
            # This may take several entries, so it sets ``is_complete`` itself.
            self._change_timers(batch, progress)
            return
        progress.is_complete = True

    def _reset_time(self, wall_clock: float) -> None:
        """Set the time that commands see back to ``wall_clock``, in Unix seconds, if it is ahead of that."""
        # ``elapsed`` must never decrease, because timers depend on it. Commands see ``elapsed - shift``.
        ahead_of_wall_clock = max(0.0, self.time.elapsed - wall_clock)
        self.time = Time(self.time.elapsed, shift=ahead_of_wall_clock)

    def _serve_lifecycle_request(self, batch: Batch, request: Request) -> bytes | Failure:
        """Start or continue an import, a renaming or a deletion. Return the encoded ``ManageResponse``."""
        # The leader has checked that the state machines of the later requests in this batch exist. This
        # operation may remove one of them, so leave those requests to a later batch, which checks them again.
        batch.close()
        message = ManageRequest.FromString(request.message)
        try:
            response = self.lifecycle.serve(
                message, request.user.name, free_bytes=batch.free_bytes, time_shift=self.time.shift
            )
        except RpcRejected as error:
            if error is NO_SPACE:
                # This makes the leader raise the NOSPACE alarm.
                batch.exceeds_quota = True
            return Failure(error.code, error.message)
        return response.SerializeToString()

    def _run_calls(self, batch: Batch, progress: Progress, calls: Calls, sessions: Sessions) -> UserCodeJob:
        """Run the ``calls`` that have no outcome yet, and append their outcomes to ``progress``.

        The ``calls`` go to one method, and may need several log entries. This stops early if the current
        entry is full or a call must wait. For speed, the usual case (the loop's last branch) has no helper.
        """
        request = progress.request
        outcomes = progress.outcomes[-1]  # those of ``calls``
        scope = self._scope(calls.machine)
        function = scope.definition.methods.get(calls.method)
        # By position: the calls that must not run, such as retries whose outcome the session has stored.
        skipped = sessions.calls_to_skip(request.user.name, calls) if calls.session else {}
        progress.wait_reason = None
        first_position = len(outcomes)  # an earlier entry may have run the calls before it
        error_count = 0
        started_at = self._clock()

        for position in range(first_position, len(calls.arguments)):
            result: bytes | Failure | None  # bytes are the JSON of a return value
            if progress.is_response_full or progress.result_bytes > RESULT_BYTES_MAX:
                # Mark the call as skipped, so that the session does not store this failure as its outcome.
                # The call can then still run when the client sends it again.
                result = _RESPONSE_FULL
                skipped[position] = result
            elif position in skipped:
                result = _outcome_of_skipped_call(batch, sessions, calls, position, skipped[position])
            elif request.options is not None or request.is_retry:
                # Such a request has only one call. Options, such as a required lock, need extra checks, and
                # so does a retry, because its call may have crashed an earlier leader.
                result = yield from self._run_call_with_checks(batch, progress, scope, function)
                if result is None:
                    return  # the call must wait, and ``progress.wait_reason`` is set
            elif function is None:
                result = unknown_method(scope.definition, calls.method)
            else:
                call = Transaction(scope, function, calls.arguments[position])
                outcome = yield call  # the runner of the job runs the user's method
                failure = self._add_to_entry(batch, call, outcome)
                result = outcome.result if failure is None else failure  # type: ignore[union-attr]

            outcomes.append(result)
            progress.result_bytes += len(result) if type(result) is bytes else outcome_size(result)
            if type(result) is Failure and position not in skipped:
                error_count += 1
            if batch.is_closed:
                break

        # Record the calls that have run: in the session, for later retries, and in the metrics.
        sequences, new_outcomes = _without_skipped(calls, outcomes, first_position, skipped)
        if not new_outcomes:
            return
        if calls.session:
            sessions.record(request.user.name, calls, sequences, new_outcomes, self.time.elapsed)
        if function is not None:
            seconds = self._clock() - started_at
            batch.log.record_metrics(calls.machine, function.name, len(new_outcomes), error_count, seconds)

    def _run_call_with_checks(
        self, batch: Batch, progress: Progress, scope: Scope, function: Function | None
    ) -> Generator[Transaction, Outcome | Interrupted, bytes | Failure | None]:
        """Run the only call of a request that is a retry, or that has an idempotency key or another option.

        A client retries a request that got no response. The call may have crashed the earlier leader, so it
        must wait until the log has recorded the new attempt. Return None while it waits, and otherwise its
        JSON result or its failure. ``function`` is None if the class lacks the method.

        This generator yields the call for its driver to execute, and receives the outcome.
        """
        request = progress.request
        calls = request.groups[0]
        options = request.options or Options()
        keys = IdempotencyKeys(self._rows, calls.machine)
        keyed_call = None
        if options.idempotency_key:
            # Look up the key before any check. A call with a known key must get the stored outcome even if
            # the class has lost the command since, or the caller has lost its lock.
            keyed_call = KeyedCall(request.user.name, options.idempotency_key, calls)
            earlier_outcome = keys.find(keyed_call)
            if earlier_outcome is not None:
                batch.add_bytes(outcome_size(earlier_outcome))
                return earlier_outcome

        rejection = _why_rejected(progress, options, scope.definition, function)
        if rejection is not None:
            return rejection
        if options.held is not None:  # the entry must have no effect if the caller loses this lock
            self._add_fence(batch, options.held)

        call = Transaction(scope, function, calls.arguments[0])
        result: bytes | Failure | None
        if request.is_retry:
            result = yield from self._run_retry(batch, progress, call)
        else:
            outcome = yield call
            failure = self._add_to_entry(batch, call, outcome)
            result = outcome.result if failure is None else failure  # type: ignore[union-attr]

        if keyed_call is not None and result is not None:
            # Store the outcome in the same entry as the writes, for later calls with the same key.
            written_bytes = keys.record(keyed_call, result, self.time.elapsed)
            batch.add_bytes(written_bytes)
        return result

    def _run_retry(
        self, batch: Batch, progress: Progress, call: Transaction
    ) -> Generator[Transaction, Outcome | Interrupted, bytes | Failure | None]:
        """Run a call that a client retries, add its writes to the entry, and return its result or failure.

        The client got no response the first time, perhaps because the call crashed the leader. So the call
        runs only after the log has recorded that it is about to run, which lets later leaders count the
        crashes. Until then, this sets ``progress.wait_reason`` and returns None.

        To run the call, this yields it to the runner of user code, and receives its outcome.
        """
        request = progress.request
        outcome = yield from self._run_if_allowed(call, _call_suspect(request))
        if outcome is Decision.GIVE_UP:  # it has crashed too many leaders
            batch.log.record_error(call.name, GIVEN_UP)
            return unexpected_failure(f"{call.name} {GIVEN_UP}")
        if isinstance(outcome, Decision):  # it may not run yet
            progress.wait_reason = outcome
            return None

        if isinstance(outcome, Outcome) and outcome.timers:
            # The earlier leader may have survived this call, but crashed in a timer that the call had set.
            # So the timers that are due now must also be recorded in the log before they run.
            self._mark_due_timers_as_suspects(request.groups[0].machine)
        failure = self._add_to_entry(batch, call, outcome)
        if failure is not None:
            return failure
        assert isinstance(outcome, Outcome)
        return outcome.result

    def _change_subscription(self, batch: Batch, progress: Progress, options: Options) -> bytes | Failure:
        """Open, acknowledge or remove a named subscription, and return its position as JSON.

        The request may require a lock (``options.held``). It fails if the caller has already lost that lock.
        """
        assert options.subscription is not None
        if progress.has_lost_lock:
            return NOT_HELD
        if options.held is not None:
            # The caller may still lose the lock before the entry is applied. The entry then has no effect.
            self._add_fence(batch, options.held)
        machine = progress.request.groups[0].machine
        position_or_failure = change_subscription(self._rows, machine, options.subscription, options.held)
        if isinstance(position_or_failure, Failure):
            return position_or_failure
        return b"%d" % position_or_failure

    def _add_fence(self, batch: Batch, lock: Fence) -> None:
        """Make the next entry have no effect if a caller's lock is lost before the entry is applied."""
        self._fences.append(lock)
        batch.add_bytes(len(lock.key))

    def _add_to_entry(
        self, batch: Batch, call: Transaction, outcome: Outcome | Interrupted, freed_bytes: float = 0
    ) -> Failure | None:
        """Add the writes of a call to the next entry, and close ``batch`` if that fills the entry.

        Return None on success. If the call has failed, or the database has no space for its writes, write
        nothing and return the failure.

        Args:
            freed_bytes: What was deleted for this call besides its writes, such as the row of its timer.
        """
        if type(outcome) is not Outcome or outcome.failure is not None:  # it was interrupted, or has raised
            failure = batch.log.log_and_return_failure(call, outcome)
            assert failure is not None
            batch.add_bytes(len(failure.message) + len(failure.exception))
            return failure
        # ``outcome.size`` overestimates the growth, because it ignores the rows that the writes replace. Do
        # the slow, exact check only if this estimate does not fit.
        may_exceed_quota = outcome.size > batch.free_bytes
        if may_exceed_quota and self._exceeds_quota(outcome.writes, batch.free_bytes, freed_bytes):
            batch.exceeds_quota = True  # makes the leader raise the NOSPACE alarm
            return _NO_SPACE

        if outcome.timers:
            # The indexes must drop the timers that this call replaces, so update them before the writes
            # overwrite those timers.
            TimerQueue(self._rows, call.scope.definition.name).update_indexes(outcome.timers)
            self._is_next_due_outdated = True
        for group, key, value in outcome.writes:
            self._rows.write(group, key, value)
        if outcome.size > LARGE_FIELD_BYTES:
            self._warn_of_large_fields(batch, call.scope.definition, outcome.writes)
        batch.free_bytes -= outcome.size
        batch.size += outcome.size + len(outcome.result)
        if batch.size >= ENTRY_BYTES:
            batch.is_closed = True
        return None

    def _warn_of_large_fields(self, batch: Batch, definition: Definition, writes: Sequence[Write]) -> None:
        """Log a warning, once per field, for each large field among the writes that should be a ``Table``."""
        for group, key, value in writes:
            is_ordinary_field = group == definition.name  # tables, timers and events have groups of their own
            if not is_ordinary_field or not key or value is None:  # a deletion has no value, and maybe no key
                continue
            if len(value) > LARGE_FIELD_BYTES and (group, key) not in self._reported_large_fields:
                self._reported_large_fields.add((group, key))
                batch.log.large_fields.append((f"{group}.{key.decode()}", len(value)))

    def _exceeds_quota(self, writes: Sequence[Write], free_bytes: float, freed_bytes: float) -> bool:
        """Return whether the writes of a call would grow the database by more than ``free_bytes``.

        A call that shrinks the state is always accepted, even if the events that it emits take more space
        than it frees. Otherwise a command that emits an event could not free space in a full database.

        Args:
            free_bytes: Negative if the database is over its quota. Writes that do not grow it are accepted.
            freed_bytes: The bytes that the call frees apart from its writes, such as the row of its timer.
        """
        growth = self._net_growth(writes)
        state_growth = growth.state - freed_bytes
        if state_growth < 0:
            return False
        return state_growth + growth.events > max(free_bytes, 0)

    def _net_growth(self, writes: Sequence[Write]) -> _Growth:
        """Return the size of the rows that ``writes`` store, minus that of the replaced or deleted rows."""
        # A write with the key None deletes all rows of its group.
        cleared_groups = {group for group, key, _ in writes if key is None}
        state_growth = 0
        for group in cleared_groups:
            state_growth -= self._rows[group].size

        event_growth = 0
        # If a row is written several times, only its last value takes space.
        last_values = {(group, key): value for group, key, value in writes if key is not None}
        for (group, key), value in last_values.items():
            old_value = None if group in cleared_groups else self._rows[group].get(key)
            growth = _row_bytes(key, value) - _row_bytes(key, old_value)
            if group.endswith((EVENTS, NEWEST_EVENTS)):
                event_growth += growth
            else:
                state_growth += growth
        return _Growth(state=state_growth, events=event_growth)


def _row_bytes(key: bytes, value: bytes | None) -> int:
    """Return the size of a row; 0 if it does not exist."""
    return 0 if value is None else len(key) + len(value)


def _has_run_and_failed(outcome: Outcome | Interrupted) -> bool:
    """Return whether user code has started and then raised an exception or was interrupted."""
    if isinstance(outcome, Interrupted):
        return outcome.has_run
    return outcome.failure is not None


def _outcome_of_skipped_call(
    batch: Batch, sessions: Sessions, calls: Calls, position: int, row_key_or_failure: bytes | Failure
) -> bytes | Failure:
    """Return the outcome of a call that its session does not allow to run, and count its size in ``batch``.

    The leader keeps evaluating calls until ``batch`` has enough bytes. A skipped call writes nothing, so the
    bytes that it reads count instead. Otherwise many retries could occupy the leader for a long time.

    Args:
        position: The index of the call in ``calls``.
        row_key_or_failure: For a retry, the key of the row with the outcome of its first run. Otherwise the
            reason why the session rejects the call, such as its expiry.
    """
    if isinstance(row_key_or_failure, Failure):
        batch.add_bytes(outcome_size(row_key_or_failure))
        return row_key_or_failure
    outcome, decoded_bytes = sessions.stored_outcome(row_key_or_failure, calls.sequences[position])
    # ``decoded_bytes`` is the size of the whole row, or 0 if the row was cached.
    batch.add_bytes(max(decoded_bytes, outcome_size(outcome)))
    return outcome


def _without_skipped(
    calls: Calls, outcomes: Outcomes, first_position: int, skipped: Container[int]
) -> tuple[list[int], Outcomes]:
    """Return the sequence numbers and the outcomes of those ``calls`` that have run for this log entry.

    Args:
        outcomes: The outcomes of ``calls`` so far, by position.
        first_position: The first call of this entry. A long list of calls is spread over several entries.
        skipped: The positions of the calls that did not run, such as retries that got a stored outcome.
    """
    # Calls without a session have no sequence numbers, so the first list is then empty.
    if not skipped:
        return calls.sequences[first_position : len(outcomes)], outcomes[first_position:]
    positions = [position for position in range(first_position, len(outcomes)) if position not in skipped]
    sequences = [calls.sequences[position] for position in positions] if calls.session else []
    return sequences, [outcomes[position] for position in positions]


def _why_rejected(
    progress: Progress, options: Options, definition: Definition, function: Function | None
) -> Failure | None:
    """Return why the only call of a request may not run with its ``options``; None if it may.

    Args:
        function: The method that is called; None if the class ``definition`` lacks it.
    """
    method = progress.request.groups[0].method
    if function is None:
        return unknown_method(definition, method)
    if options.serializable and not function.is_query:
        return Failure(Status.INVALID_ARGUMENT, f"{method} is a command: only a query can be serializable")
    if function.is_query and (options.held or options.idempotency_key):
        text = f"{method} is a query: only a command takes a lock or an idempotency key"
        return Failure(Status.INVALID_ARGUMENT, text)
    if progress.has_lost_lock:
        return NOT_HELD
    return None


def _call_suspect(request: Request) -> CrashSuspect:
    """Return the identity under which the leader counts the crashes that a retried call causes.

    Calls of one user with the same method and arguments share one count, so that sending a harmful call in a
    new request does not reset it. But if a lost leader cannot report whether the call has crashed it, only
    the request that it was running is blamed. So the result identifies the request too.
    """
    calls = request.groups[0]  # the request has exactly one call
    # All retries of one request share its session and sequence number, or its idempotency key.
    request_id: object = (calls.session, calls.sequences)
    if request.options is not None and request.options.idempotency_key:
        request_id = request.options.idempotency_key
    identity = ("call", request.user.name, calls.method, calls.arguments[0])
    return identify_suspect(calls.machine, *identity, request=request_id)


def _upgrade_suspect(definition: Definition) -> CrashSuspect:
    """Identify an upgrade by its code, so that a release which corrects it gets new attempts."""
    identity = code_identity(definition.machine.upgrade)
    return identify_suspect(definition.name, "upgrade", definition.schema.version, identity, is_upgrade=True)
