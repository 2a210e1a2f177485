"""A model of calls: three processes and three members, under any order of deliveries, ticks and faults.

``Process`` checks that a call starts at most once, that a definite outcome is true, and that values and items
arrive intact, once and in order. The invariants here add cancellation, pings, windows and budgets. After each
run, the faults end: then all calls must end, new ones must succeed, and no state may remain.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from itertools import combinations, product
from math import inf
from typing import Any, Final

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from tercet.core.auth.values import READ
from tercet.core.remote import callee as callee_module
from tercet.core.remote.caller import GIVE_UP_SECONDS, IDLE_SECONDS
from tercet.core.remote.circuit import SHARE_BYTES_MAX, TICK_SECONDS, WINDOW_BYTES_MAX
from tercet.core.remote.frames import (
    CALL_BYTES,
    ITEM_BYTES,
    STREAM_WINDOW_BYTES,
    VALUE_BYTES_MAX,
    Discard,
    Outcome,
    Part,
    Ping,
    Pong,
    Start,
)
from tercet.core.remote.keys import service_prefix
from tercet.core.remote.packets import ACCEPT, SILENCE_SECONDS, TO_CALLEE, TO_CALLER, Link

from tests.support.core.remote.network import (
    INSTANCE,
    NOT_STARTED,
    SERVICE,
    TIMEOUT_SECONDS,
    Attempt,
    Network,
    Process,
    Socket,
)
from tests.support.core.remote.packets import packets_in
from tests.support.model_search import search_model

THREE = st.integers(0, 2)
PICKS = st.integers(0, 23)
SIZES = st.sampled_from([10, 10, 10, 5000, 70_000, 300_000, VALUE_BYTES_MAX])
#: How often each socket is read after an action. A round trip takes up to eight steps.
STEPS = st.sampled_from([0, 1, 2, 3, 5, 8, 20])
#: A window may be exceeded by one part, and by the frames without values.
WINDOW_SLACK_BYTES: Final = 20 << 10

#: The sizes of the arguments of the calls that follow a running one. The largest exceeds every new window.
LATER_CALLS: Final = [(10,), (VALUE_BYTES_MAX,), (10, VALUE_BYTES_MAX, VALUE_BYTES_MAX, 10)]
#: What can happen to a running call. See ``CallsMachine._interrupt``.
INTERRUPTIONS: Final = ["cancel", "caller's link", "members' link", "callee's link", "revocation", "silence"]
#: The budgets of a callee, which are so small here that a few calls reach them.
UNSENT_BYTES_MAX: Final = 1 << 20
CREDIT_BYTES: Final = 128 << 10
FLOW_STATES: Final = {
    "a frame overtook a value",
    "a caller spent its credit",
    "a call waited for room",
    "the result of a cancelled call was dropped",
}
#: What the model exists for, apart from the outcomes. See ``CallsMachine._record_states``.
STATES: Final = {
    "a call took a shortcut",
    "a call was cancelled while it ran and a later one waited",
    "a circuit closed while a call ran and a later one was queued",
    "a circuit closed while a call ran and a later one was small and undelivered",
    "a circuit closed while a call ran and a later one was partly sent",
    "a circuit closed during a stream",
    *FLOW_STATES,
}
OUTCOMES: Final = {
    Outcome.RETURNED, Outcome.INTERRUPTED, Outcome.ABSENT, Outcome.NOT_SENT, Outcome.DENIED, Outcome.LOST,
}  # fmt: skip

fault = precondition(lambda machine: machine.allows_faults)


class Tap:
    """Reads the packets that one process writes and receives, and checks its windows and its credit."""

    def __init__(self, process: Process) -> None:
        #: By circuit: when the process sent the latest ping whose answer it has received.
        self.answered_at: dict[int, float] = defaultdict(lambda: -inf)
        self.accepts: Counter[int] = Counter()  # by circuit
        self._network = process.network
        self._pinged_at: dict[tuple[int, int], float] = {}
        self._splitters: dict[Link, Link] = defaultdict(lambda: Link([]))
        self._sizes: dict[int, list[int]] = defaultdict(list)  # of the written packets, by circuit
        self._acknowledged: Counter[int] = Counter()
        self._credit: Counter[int] = Counter()  # the highest, by circuit
        self._spent: Counter[int] = Counter()
        #: By circuit: the bytes of the parts since the last value.
        self.part_bytes: Counter[int] = Counter()
        process.on_write = self._on_write
        process.on_read = self._on_read

    def _on_write(self, link: Link, data: bytes) -> None:
        for packet in packets_in(data):
            if packet.kind == ACCEPT:  # a late ``Open`` may reuse the ID of a closed circuit
                self.accepts[packet.circuit] += 1
                self._sizes[packet.circuit].clear()
                self._acknowledged[packet.circuit] = 0
            if packet.kind not in (TO_CALLEE, TO_CALLER):
                continue
            frames = packet.batch().frames
            for ping in (frame for frame in frames if isinstance(frame, Ping)):
                self._pinged_at[packet.circuit, ping.serial] = self._network.now
            for frame in frames:
                self._on_frame(packet.circuit, frame)
            sizes = self._sizes[packet.circuit]
            sizes.append(sum(len(getattr(frame, "value", b"")) for frame in frames))
            acknowledged_bytes = sum(sizes[: self._acknowledged[packet.circuit]])
            window = min(SHARE_BYTES_MAX + acknowledged_bytes, WINDOW_BYTES_MAX)
            assert sum(sizes) - acknowledged_bytes <= window + WINDOW_SLACK_BYTES, "a window was exceeded"

    def _on_frame(self, circuit: int, frame: Any) -> None:
        overtakes = getattr(frame, "overtakes", False)
        if overtakes:
            self._network.reached.add("a frame overtook a value")
        part_bytes = 0 if overtakes else self.part_bytes[circuit]
        if isinstance(frame, Start):
            # A call whose first part had credit may be completed.
            assert part_bytes or self._spent[circuit] < self._credit[circuit], "a call has no credit"
            self._spent[circuit] += part_bytes + len(frame.value) + CALL_BYTES
            if self._spent[circuit] >= self._credit[circuit]:
                self._network.reached.add("a caller spent its credit")
        if isinstance(frame, Part):
            self.part_bytes[circuit] += len(frame.value)
        elif not overtakes and isinstance(frame, Start | Discard):
            self.part_bytes[circuit] = 0

    def _on_read(self, link: Link, data: bytes) -> None:
        for packet in packets_in(data, self._splitters[link]):
            if packet.kind not in (TO_CALLEE, TO_CALLER):
                continue
            batch = packet.batch()
            self._acknowledged[packet.circuit] = batch.acknowledged
            self._credit[packet.circuit] = max(self._credit[packet.circuit], batch.credit or 0)
            for pong in (frame for frame in batch.frames if isinstance(frame, Pong)):
                self.answered_at[packet.circuit] = self._pinged_at[packet.circuit, pong.serial]


class CallsMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.network = Network(members=3, processes=3)
        self.taps = {process: Tap(process) for process in self.network.processes}
        self.cancelled_at: dict[Attempt, float] = {}
        self.allows_faults = False
        self.has_fault = False  # since the last repair
        self.calm_at = 0.0  # from then on, the faults before the last repair affect no new call
        self.undisturbed: set[Attempt] = set()
        self.reached: set[object] = set()  # of ``STATES`` and ``OUTCOMES``

    def _steps(self, steps: int) -> None:
        for _ in range(steps):
            if not self.network.step():
                return

    def _disturb(self) -> None:
        self.has_fault = True
        self.undisturbed = {attempt for attempt in self.undisturbed if attempt.outcome is not None}

    def _socket(self, pick: int) -> Socket | None:
        sockets = self.network.sockets()
        return sockets[pick % len(sockets)] if sockets else None

    def _call(self, caller: int, callee: int, **options: Any) -> None:
        processes = self.network.processes
        if not processes[caller].is_frozen:
            attempt = processes[caller].call(processes[callee], **options)
            if caller != callee and attempt.call.circuit.link not in (None, processes[caller].endpoint.link):
                self.reached.add("a call took a shortcut")
            if not self.has_fault and self.network.now >= self.calm_at:
                self.undisturbed.add(attempt)

    # The applications. Most calls go from the first process to the second, so that they share a circuit.

    @initialize(
        is_open=st.booleans(), allows_faults=st.sampled_from([True, True, False]), has_shortcuts=st.booleans()
    )
    def begin(self, is_open: bool, allows_faults: bool, has_shortcuts: bool) -> None:
        self.network.processes[0].opens_shortcuts = has_shortcuts
        self.allows_faults = allows_faults
        self._call(0, 1, waits=True)
        if is_open:
            self.network.run(2 * TICK_SECONDS)  # a shortcut is opened in one tick, and adopted in the next

    @rule(
        pair=st.sampled_from([(0, 1)] * 9 + list(product(range(3), repeat=2))),
        calls=st.lists(
            st.fixed_dictionaries({
                "argument_bytes": SIZES,
                "result_bytes": SIZES,
                "waits": st.booleans(),
                "is_shielded": st.booleans(),
                "instance": st.sampled_from([INSTANCE, INSTANCE, INSTANCE, INSTANCE + 1]),
            }),
            min_size=1,
            max_size=3,
        ),
        steps=STEPS,
    )  # fmt: skip
    def call(self, pair: tuple[int, int], calls: list[dict[str, Any]], steps: int) -> None:
        for options in calls:
            self._call(*pair, **options)
        self._steps(steps)

    @rule(steps=STEPS)
    def short_call(self, steps: int) -> None:
        self._call(0, 1)
        self._steps(steps)

    @rule(
        callee=THREE,
        shape=st.sampled_from([(0, 10), (3, 10), (400, 2000), (9, 100_000), (2, VALUE_BYTES_MAX)]),
        is_reading=st.booleans(),
        steps=STEPS,
    )
    def stream(self, callee: int, shape: tuple[int, int], is_reading: bool, steps: int) -> None:
        self._call(0, callee, items=shape[0], result_bytes=shape[1], is_reading=is_reading)
        self._steps(steps)

    @rule(pick=PICKS)
    def read_a_batch(self, pick: int) -> None:
        streams = [attempt for attempt in self.network.attempts if attempt.call.has_started]
        if streams and not (attempt := streams[pick % len(streams)]).caller.is_frozen:
            attempt.caller.read(attempt, batches=1)

    @rule(pick=PICKS, steps=STEPS)
    def finish(self, pick: int, steps: int) -> None:
        running = [attempt for attempt in self.network.attempts if attempt.is_running]
        if running and not (attempt := running[pick % len(running)]).callee.is_frozen:
            attempt.callee.finish(attempt)
        self._steps(steps)

    @rule(pick=PICKS, steps=STEPS)
    def cancel(self, pick: int, steps: int) -> None:
        unfinished = [attempt for attempt in self.network.attempts if attempt.call.outcome is None]
        if unfinished and not (attempt := unfinished[-pick % len(unfinished)]).caller.is_frozen:
            self._cancel(attempt)
        self._steps(steps)

    def _cancel(self, attempt: Attempt) -> None:
        waiting = [later for later in self._later_calls(attempt) if later.call.outcome is None]
        if attempt.is_running and any(later.task is None for later in waiting):
            self.reached.add("a call was cancelled while it ran and a later one waited")
        attempt.caller.cancel(attempt)
        self.cancelled_at.setdefault(attempt, self.network.now)

    def _later_calls(self, attempt: Attempt) -> list[Attempt]:
        """Return the later calls on the same circuit."""
        later_ones = self.network.attempts[attempt.label + 1 :]
        return [later for later in later_ones if later.call.circuit is attempt.call.circuit]

    @rule(argument_bytes=st.sampled_from([10, 300_000, VALUE_BYTES_MAX]), steps=STEPS)
    def cancel_and_call_again(self, argument_bytes: int, steps: int) -> None:
        self._call(0, 1, argument_bytes=argument_bytes, waits=True)
        self._steps(steps)
        self.cancel(pick=1, steps=0)
        self._call(0, 1)

    @rule(items=st.sampled_from([None, 4]), steps=STEPS)
    def flood_and_cancel(self, items: int | None, steps: int) -> None:
        """Exceed the budget for results, and cancel a call whose values may be queued."""
        for result_bytes in (VALUE_BYTES_MAX, 300_000, 300_000):
            self._call(0, 1, result_bytes=result_bytes, items=items)
        self._call(0, 1, items=None if items else 1)
        self._steps(steps)
        self.cancel(pick=4, steps=0)

    # Deliveries and time.

    @rule(pick=PICKS, size=st.sampled_from([1, 12, 13, 14, 40, 20_000, inf]))
    def deliver(self, pick: int, size: float) -> None:
        pending = [socket for socket in self.network.sockets() if socket.unread]
        if pending:
            self.network.deliver(pending[pick % len(pending)], size)

    @rule()
    def settle(self) -> None:
        self.network.settle()
        # Without a fault, nothing that the windows hold back has to wait for a tick.
        for attempt in self.undisturbed:
            if attempt.outcome is None and attempt.task is not None:
                assert attempt.is_running, "a result has not arrived"
                assert attempt.is_task_cancelled == (attempt in self.cancelled_at)
                if attempt.is_reading and not attempt.is_task_cancelled:
                    assert attempt.consumed == (attempt.items or 0), "a stream has stalled"

    @rule(ticks=st.sampled_from([1, 2, 4, 11, 19, 24, 44]))
    def run(self, ticks: int) -> None:
        for _ in range(ticks):
            self.network.run(TICK_SECONDS)
            self.tasks_have_live_callers()

    @fault
    @rule(ticks=st.sampled_from([1, 2, 5, 12, 23]), steps=st.integers(0, 2))
    def delay(self, ticks: int, steps: int) -> None:
        self._disturb()
        for _ in range(ticks):
            self._steps(steps)
            self.network.tick()
            self.tasks_have_live_callers()

    # Planned changes. They may keep a call from starting, but they lose none.

    @rule(process=THREE, member=THREE, steps=STEPS)
    def move(self, process: int, member: int, steps: int) -> None:
        target = self.network.members[member]
        mover = self.network.processes[process]
        if not (mover.is_frozen or target.is_frozen or target.router.is_stopping):
            mover.attach(target)
        self._steps(steps)

    @rule(member=THREE, steps=STEPS)
    def stop(self, member: int, steps: int) -> None:
        if not self.network.members[member].is_frozen:
            self.network.members[member].stop()
        self._steps(steps)

    # Faults.

    @fault
    @rule(pick=PICKS, loses_bytes=st.booleans(), steps=STEPS)
    def break_link(self, pick: int, loses_bytes: bool, steps: int) -> None:
        socket = self._socket(pick)
        if socket is not None and not socket.node.is_frozen:
            self._disturb()
            socket.node.close(socket.link)
            if loses_bytes:
                socket.other.unread.clear()
        self._steps(steps)

    @fault
    @rule(pick=PICKS)
    def stall_or_resume_one_direction(self, pick: int) -> None:
        if socket := self._socket(pick):
            self._disturb()
            socket.is_stalled = not socket.is_stalled

    @fault
    @rule(spared=THREE)
    def cut_two_members(self, spared: int) -> None:
        self._disturb()
        self.network.stall(self.network.members[spared - 1], self.network.members[spared - 2])

    @fault
    @rule(spared=THREE)
    def dial_again(self, spared: int) -> None:
        pair = (self.network.members[spared - 1], self.network.members[spared - 2])
        if not any(member.is_frozen for member in pair):
            self.network.link(*pair)

    @fault
    @rule(node=st.integers(0, 5))
    def freeze_or_resume(self, node: int) -> None:
        self._disturb()
        self.network.nodes[node].is_frozen = not self.network.nodes[node].is_frozen

    @fault
    @rule(member=THREE)
    def restart(self, member: int) -> None:
        self._disturb()
        self.network.members[member].restart()

    @fault
    @rule(pick=PICKS, steps=STEPS)
    def fill_a_port_briefly(self, pick: int, steps: int) -> None:
        ports = [port for member in self.network.members for port in member.router.ports]
        if ports:
            self._disturb()
            port = ports[pick % len(ports)]
            port.is_full = True
            self._steps(steps)
            port.is_full = False

    @fault
    @rule(process=THREE, steps=STEPS)
    def revoke_briefly(self, process: int, steps: int) -> None:
        self._disturb()
        user = self.network.processes[process].user
        self.network.users.grant(user, service_prefix(SERVICE) if process else b"remote/Room/", READ)
        self._steps(steps)
        self.network.users.grant_all(user, SERVICE)

    @fault
    @rule(
        items=st.sampled_from([None, None, 3]),
        later_calls=st.sampled_from(LATER_CALLS),
        steps=st.integers(0, 3),
        interruption=st.sampled_from(INTERRUPTIONS),
    )
    def interrupt_a_busy_circuit(
        self, items: int | None, later_calls: tuple[int, ...], steps: int, interruption: str
    ) -> None:
        """Single rules rarely do this, because a call waits for the window only during a few steps."""
        self.repair()
        self._call(0, 1, items=items, waits=True)
        running = self.network.attempts[-1]
        self.network.settle()
        for size in later_calls:
            self._call(0, 1, argument_bytes=size)
        self._steps(steps)
        self._interrupt(running, interruption)

    def _interrupt(self, attempt: Attempt, interruption: str) -> None:
        if interruption == "cancel":
            self._cancel(attempt)
            return
        self._disturb()
        members = self.network.members
        if interruption == "revocation":
            self.revoke_briefly(process=0, steps=1)
        elif interruption == "silence":
            for socket in attempt.caller.sockets.values():
                socket.is_stalled = True
            self.run(ticks=round(GIVE_UP_SECONDS / TICK_SECONDS) + 1)
        elif interruption == "members' link":
            for socket in self.network.sockets():
                if socket.node in members and socket.other.node in members:
                    socket.node.close(socket.link)
        else:
            process = attempt.caller if interruption == "caller's link" else attempt.callee
            for link in list(process.sockets):
                process.close(link)

    @rule()
    def repair(self) -> None:
        network = self.network
        if self.has_fault or any(member.router.is_stopping for member in network.members):
            self._disturb()
            self.has_fault = False
            self.calm_at = network.now + GIVE_UP_SECONDS + 1
        for node in network.nodes:
            node.is_frozen = False
        for socket in network.sockets():
            socket.is_stalled = False
        for member in network.members:
            if member.router.is_stopping:
                member.restart()
        self._reconnect()

    def _reconnect(self) -> None:
        network = self.network
        network.settle()
        for member, other in combinations(network.members, 2):
            if other.id not in member.router.members:
                network.link(member, other)
        for process, member in zip(network.processes, network.members, strict=True):
            if process.endpoint.link is None:
                process.attach(member)

    # The promises.

    @invariant()
    def tasks_have_live_callers(self) -> None:
        now = self.network.now
        for attempt in self.network.attempts:
            is_remote = attempt.caller is not attempt.callee
            is_awake = attempt.callee.ticked_at == now
            if attempt.is_running and not attempt.is_task_cancelled and is_remote and is_awake:
                answered_at = self.taps[attempt.callee].answered_at[attempt.call.circuit.id]
                assert now + TICK_SECONDS <= answered_at + SILENCE_SECONDS, "a task outlives its caller"

    @invariant()
    def cancelled_calls_end(self) -> None:
        for attempt, cancelled_at in self.cancelled_at.items():
            if attempt.caller.ticked_at >= cancelled_at + GIVE_UP_SECONDS:
                assert attempt.outcome is not None

    @invariant()
    def generators_stay_within_their_windows(self) -> None:
        for attempt in self.network.attempts:
            unread_before_last = attempt.produced - attempt.consumed - 1
            assert unread_before_last * (attempt.result_bytes + ITEM_BYTES) < STREAM_WINDOW_BYTES

    @invariant()
    def callees_stay_within_their_budgets(self) -> None:
        for process in self.network.processes:
            attempts = [attempt for attempt in self.network.attempts if attempt.callee is process]
            # A method that has waited returns whether or not there is room.
            late_bytes = sum(attempt.result_bytes for attempt in attempts if attempt.has_waited)
            circuits = len({attempt.call.circuit for attempt in attempts})
            limit = UNSENT_BYTES_MAX + circuits * (VALUE_BYTES_MAX + STREAM_WINDOW_BYTES) + late_bytes
            assert process.endpoint.shared.unsent_bytes <= limit + VALUE_BYTES_MAX

    @invariant()
    def only_faults_lose_calls(self) -> None:
        for attempt in self.undisturbed:
            if attempt not in self.cancelled_at:
                assert attempt.outcome is not Outcome.LOST, attempt.call.value
                assert not attempt.is_task_cancelled
            elif attempt.outcome is Outcome.LOST:
                assert attempt.is_task_cancelled  # it was shielded for too long

    def teardown(self) -> None:
        if sys.exception() is None:  # a second failure would hide the first
            self._check_recovery()
            self._record_states()
            self._check_nothing_remains()

    def _check_recovery(self) -> None:
        network = self.network
        self.repair()
        network.run(GIVE_UP_SECONDS + 1)
        self._reconnect()
        for attempt in network.attempts:
            if attempt.is_running and attempt.outcome is not None:
                assert attempt.is_task_cancelled, "a task continues after the end of its call"
            attempt.is_reading = True
            attempt.caller.read(attempt)
            attempt.callee.finish(attempt)
        for attempt in network.attempts:
            assert network.wait(attempt, TIMEOUT_SECONDS) is not None, "a call has stalled"
        self.only_faults_lose_calls()
        for caller, callee in product(network.processes, repeat=2):
            assert network.wait(caller.call(callee)) is Outcome.RETURNED

    def _record_states(self) -> None:
        self.reached.update(self.network.reached)
        for attempt in self.network.attempts:
            self.reached.add(attempt.outcome)
            if attempt.outcome is Outcome.LOST and attempt.task and attempt not in self.cancelled_at:
                self._record_closing(attempt)

    def _record_closing(self, running: Attempt) -> None:
        if running.items is not None:
            self.reached.add("a circuit closed during a stream")
            return  # its items prove its start, which is the easier case
        has_parts = self.taps[running.caller].part_bytes[running.call.circuit.id] > 0
        for later in self._later_calls(running):
            # One closing gives all calls the same reason.
            if later.outcome in NOT_STARTED and later.call.value == running.call.value:
                stage = "small and undelivered" if later.call.number else "queued"
                if has_parts and later.argument_bytes > SHARE_BYTES_MAX:
                    stage = "partly sent"
                    has_parts = False
                self.reached.add(f"a circuit closed while a call ran and a later one was {stage}")

    def _check_nothing_remains(self) -> None:
        network = self.network
        network.run(IDLE_SECONDS + 2)
        assert not any(attempt.is_running for attempt in network.attempts)
        for process in network.processes:
            shared = process.endpoint.shared
            assert (shared.open_tasks, shared.unsent_bytes, shared.circuits) == (0, 0, 0)
            assert not shared.excess_values
            assert len(process.sockets) == 1
            assert _entries(process.endpoint) == 1  # its link
            assert _entries(process.endpoint.shortcuts) == 0
            process.close(*process.sockets)
        network.settle()
        for member in network.members:
            assert not any(port.paths for port in member.router.ports)
            for link in list(member.sockets):
                member.close(link)
            assert _entries(member.router) == 0


def _entries(owner: object) -> int:
    """Count the entries in all containers of an object."""
    return sum(len(value) for value in vars(owner).values() if isinstance(value, dict | list | set))


@pytest.fixture(autouse=True)
def low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callee_module, "UNSENT_BYTES_MAX", UNSENT_BYTES_MAX)
    monkeypatch.setattr(callee_module, "UNSENT_BYTES_MAX_FOR_OTHERS", UNSENT_BYTES_MAX + VALUE_BYTES_MAX)
    monkeypatch.setattr(callee_module, "CREDIT_BYTES_MAX", CREDIT_BYTES)
    monkeypatch.setattr("tercet.core.remote.endpoint.SHORTCUT_CALLS", 1)
    monkeypatch.setattr("tercet.core.remote.shortcuts.SHORTCUT_IDLE_SECONDS", 1.0)


def test_calls_keep_their_promises_in_a_short_search() -> None:
    search_model(CallsMachine, OUTCOMES - {Outcome.DENIED}, seed=4, examples=15, steps=40)


@pytest.mark.costly
def test_calls_keep_their_promises() -> None:
    search_model(CallsMachine, STATES | OUTCOMES, seed=1, examples=100, steps=40, runs_min=3)


@pytest.mark.nightly
@pytest.mark.parametrize("first_seed", [2, 3])
def test_calls_keep_their_promises_in_a_long_search(first_seed: int) -> None:
    search_model(CallsMachine, STATES | OUTCOMES, seed=first_seed, examples=1000, steps=40, runs_min=30)


def test_each_interruption_of_a_busy_circuit_keeps_the_promises() -> None:
    """Unlike a search, this does not depend on a seed."""
    reached: set[object] = set()
    for later_calls, steps, interruption in product(LATER_CALLS, (0, 2), INTERRUPTIONS):
        machine = CallsMachine()
        machine.interrupt_a_busy_circuit(None, later_calls, steps, interruption)
        machine.teardown()
        reached |= machine.reached
    assert STATES - FLOW_STATES - reached == {
        "a call took a shortcut",
        "a circuit closed during a stream",
    }


def test_late_open_of_a_closed_circuit_starts_a_new_window() -> None:
    machine = CallsMachine()
    machine.begin(is_open=False, allows_faults=True, has_shortcuts=False)
    machine.flood_and_cancel(items=None, steps=0)
    machine.freeze_or_resume(node=0)
    machine.interrupt_a_busy_circuit(None, (10,), 0, "cancel")
    machine.stop(member=0, steps=0)
    machine.freeze_or_resume(node=0)
    machine.interrupt_a_busy_circuit(None, (10,), 0, "revocation")
    machine.freeze_or_resume(node=4)
    machine.flood_and_cancel(items=None, steps=2)
    machine.freeze_or_resume(node=0)
    machine.stop(member=1, steps=0)
    machine.freeze_or_resume(node=0)
    machine.interrupt_a_busy_circuit(None, (10,), 0, "cancel")
    machine.teardown()
    assert max(machine.taps[machine.network.processes[1]].accepts.values()) == 2
