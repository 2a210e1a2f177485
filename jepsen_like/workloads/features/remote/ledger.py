"""What has really happened to each call, at both of its ends, and the checks that hold under any fault.

All processes of the workload share this memory, although they run on different hosts. They only poll it,
because an event would wake a task on a paused host.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
from tercet.net.client.remote.failure import RemoteError
from tercet.sim.world.host import CURRENT_PROCESS

from ..client_group import ClientGroup

AT_MOST_ONCE: Final = "at most once"
DEFINITE_ERROR: Final = "definite error"
CHILD_TASK: Final = "no task outlives its caller"
FENCING: Final = "fencing"
#: The interval at which a process shows that it runs, and looks at the callers of its tasks.
BEAT_SECONDS: Final = 0.2
#: The documented limits. They are not imported, so that a change of the product's constants is detected.
SILENCE_SECONDS: Final = 5.0
_CANCEL_WAIT_SECONDS: Final = 5.5
#: A caller may answer until just before its next beat, and the callee's own timer may be due with its beat.
_SLACK_SECONDS: Final = 2 * BEAT_SECONDS

Ending: TypeAlias = Literal["returned", "declined", "raised"]


class Declined(Rejected):
    """The rejection that a method creates."""


@dataclass(eq=False)
class Process:
    """One life of a process that calls and serves."""

    name: str
    beats: int = 0  # stops while it is paused or dead
    is_cut_off: bool = False  # none of its packets arrives
    #: Its tasks that are not yet in their cleanup.
    tasks: list[CallRecord] = field(default_factory=list)


@dataclass(eq=False)
class CallRecord:
    """One call or stream."""

    number: int
    what: str
    caller: Process
    invoked: int = 0  # its time in the history
    has_ended: bool = False  # at the caller
    denial: str = ""  # the error which has told the caller that it never starts
    callee: Process | None = None  # None: it has not started
    is_running: bool = False  # at the callee, including its cleanup
    ending: Ending | None = None  # None: it runs, or was cancelled
    has_nested_call: bool = False
    caller_beats: int = -1  # at the callee's last beat
    orphaned_beats: int = 0  # the callee's latest beats in a row that have found no caller


class Ledger:
    """The calls of one run."""

    def __init__(self, group: ClientGroup) -> None:
        self._group = group
        self._feature = group.feature
        # A call of a killed client can reach an instance of its successor.
        self._records: dict[int, CallRecord] = self._feature.recorder.shared.setdefault("call records", {})

    def check(self, holds: bool, text: str, violates: str, *calls: int) -> None:
        """Close the group unless the condition holds. An exception would only end one remote task."""
        process = CURRENT_PROCESS.get(None)
        if process is None or process.alive:  # a killed process only unwinds
            with self._group.collecting_errors():
                self._feature.check(holds, text, *calls, violates=violates, objects=self._feature.involved())

    # -- the caller -------------------------------------------------------------------------------

    def new_call(self, caller: Process, action: str, key: str) -> CallRecord:
        """Return the record of a call that is about to be made."""
        number = self._feature.recorder.unique_number(self._feature.context.now())
        record = self._records[number] = CallRecord(number, f"{action} from {caller.name} to {key}", caller)
        return record

    @contextmanager
    def calling(self, record: CallRecord) -> Iterator[None]:
        """Check the error of the call that the body makes."""
        try:
            yield
        except TercetError as error:
            self._check_error(record, error)
            raise
        finally:
            record.has_ended = True

    def _check_error(self, record: CallRecord, error: TercetError) -> None:
        text = f"the call {record.what} has raised {type(error).__name__}"
        if isinstance(error, Declined):
            is_own = record.ending == "declined"
            self.check(is_own, f"{text}, which its method has not created", DEFINITE_ERROR, record.invoked)
            self.check_ending(record, "declined")
        elif isinstance(error, RemoteError):
            self.check_ending(record, "raised")
        elif not isinstance(error, OutcomeUnknown):
            record.denial = f"{type(error).__name__}: {error}"
            text = f"{text}, although its method has started: {error}"
            self.check(record.callee is None, text, DEFINITE_ERROR, record.invoked)

    def check_ending(self, record: CallRecord, ending: Ending) -> None:
        """Check a call whose caller was told how its method has ended."""
        text = f"the caller of {record.what} was told that its method has {ending}"
        self.check(not record.is_running, f"{text}, but that still runs", CHILD_TASK, record.invoked)
        truth = record.ending or "not finished"
        self.check(record.ending == ending, f"{text}, but that has {truth}", "true result", record.invoked)

    # -- the callee -------------------------------------------------------------------------------

    def start_task(self, number: int, callee: Process) -> CallRecord:
        """Check that a call may start, and return its record."""
        record = self._records[number]
        text = f"the call {record.what} has started on {callee.name}"
        if record.callee is not None:
            self.check(
                False, f"{text}, and before that on {record.callee.name}", AT_MOST_ONCE, record.invoked
            )
        self.check(
            not record.denial, f"{text} after it raised {record.denial}", DEFINITE_ERROR, record.invoked
        )
        record.callee = callee
        record.is_running = True
        return record

    def beat(self, callee: Process) -> None:
        """Call this every ``BEAT_SECONDS`` on the clock of a process. Check that its tasks have callers.

        Time is counted in these beats. So the limit follows the callee's clock, and excludes its pauses.
        """
        callee.beats += 1
        for record in callee.tasks:
            caller = record.caller
            is_silent = caller.beats == record.caller_beats or (caller.is_cut_off and caller is not callee)
            record.caller_beats = caller.beats
            record.orphaned_beats = record.orphaned_beats + 1 if is_silent or record.has_ended else 0
            seconds = (record.orphaned_beats - 1) * BEAT_SECONDS
            # A cancelled task still waits for its own call.
            limit = SILENCE_SECONDS + (_CANCEL_WAIT_SECONDS if record.has_nested_call else 0.0)
            if seconds > 0:
                text = f"the task of {record.what} still runs {seconds:.1f} s after its caller was lost"
                self.check(seconds <= limit + _SLACK_SECONDS, text, CHILD_TASK, record.invoked)
