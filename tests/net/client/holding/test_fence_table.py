"""The table of fences: each call that a ``held`` protects, with each kind of holder and each moment of loss.

After a loss, a call writes nothing and raises the documented error. Without a loss, it writes.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

import tercet
from tercet.core.command import Command
from tercet.core.rpc_errors import TIMEOUT_LEADER_FAIL, RpcRejected, Status
from tercet.core.wire.proto.machines_pb2 import CallFailure
from tercet.net.client.bridges.sync import SyncLeaderHandle
from tercet.net.client.recipes.spread.claim import Claim
from tercet.net.replica.requests import Requests
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.client.fence_holders import KINDS, LOSSES, Holder
from tests.support.net.client.fence_rounds import (
    Moment,
    Rounds,
    fail_each_command,
    rows_for,
    time_out,
    with_rounds,
)
from tests.support.net.client.fenced_calls import CALLS, Arguments, Ledger, Room, serve
from tests.support.net.client.proxy import Request, forward, refuse
from tests.support.net.client.recipes import Block, ObservedClient, settle, states


def public_functions() -> Iterator[tuple[str, Any]]:
    """Yield each function and method of the API. A blocking method has the name of the async one."""
    for name in tercet.__all__:
        value = getattr(tercet, name)
        if inspect.isfunction(value):
            yield name, value
        elif inspect.isclass(value):
            for method_name, method in inspect.getmembers(value, inspect.isfunction):
                if not method_name.startswith("_"):
                    yield f"{name.removeprefix('Sync')}.{method_name}", method


def test_table_has_each_call_that_takes_held_with_each_of_its_options() -> None:
    declared = set()
    for name, function in public_functions():
        parameters = inspect.signature(function).parameters
        if "held" in parameters:
            declared |= {(name, one.name) for one in parameters.values() if one.kind is one.KEYWORD_ONLY}

    queue = AsyncMock()
    db = AsyncMock(queue=lambda name: queue)
    for call in CALLS.values():
        if not call.only_for and not call.needs_trio:
            trio.run(call.run, Arguments(db, Mock(), "tag", Mock()))
    db.serve = Mock()
    serve(Arguments(db, Mock(), "tag", Mock()))
    used = {
        (f"{owner}.{method}", option)
        for owner, recorder in (("Client", db), ("Queue", queue))
        for method, _, options in recorder.method_calls
        for option in options
    }
    assert declared - used == {("Client.call", "serializable")}  # only for a query, which takes no ``held``


def subclasses(kind: type) -> set[type]:
    return {kind}.union(*map(subclasses, kind.__subclasses__()))


def test_table_has_each_kind_of_handle_with_each_of_its_own_writes() -> None:
    functions = list(public_functions())  # this also imports all handles
    handles = {kind for kind in subclasses(tercet.LockHandle) if kind.__module__.startswith("tercet.net.")}
    never_given_to_a_program = {Claim, SyncLeaderHandle}
    assert handles - never_given_to_a_program <= {kind.handle for kind in KINDS.values()}
    for name, kind in KINDS.items():
        requests = {
            function.__name__
            for path, function in functions
            if path.startswith(f"{kind.handle.__name__}.") and inspect.iscoroutinefunction(function)
        }
        assert requests - {"fenced_call"} == {row for row, call in CALLS.items() if call.only_for == name}


def lost_and_kept(*kinds: str) -> list[tuple[str, str]]:
    return [(kind, loss) for kind in kinds for loss in (KINDS[kind].losses[0], "none")]


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_loss_before_a_call_fences_it(kind: str) -> None:
    holds = [(kind, loss) for loss in KINDS[kind].losses]
    with_rounds(lambda rounds: rounds.run(Moment(stops=lambda call: [0]), holds))


@pytest.mark.parametrize("kind", KINDS)
def test_loss_while_any_request_of_a_call_is_in_flight_fences_it(kind: str) -> None:
    """This includes a loss inside the function of a transaction, and one between its attempts."""

    async def test(rounds: Rounds) -> None:
        lost, kept = lost_and_kept(kind)
        await rounds.run(Moment(stops=lambda call: range(1, call.requests + 1)), [lost])
        await rounds.run(Moment(), [kept])

    with_rounds(test)


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "subscription"])
def test_serve_takes_its_key_only_while_its_held_is_valid(kind: str) -> None:
    """The hold is lost before the entry, or between its two attempts: the first finds a newer instance."""

    async def try_serve(rounds: Rounds, loss: str, attempt: int) -> None:
        holder = Holder(kind, f"{loss}{attempt}")
        client = ObservedClient(rounds.direct.world, rounds.direct.endpoints)
        present, new = Block(), Block()
        key = f"key of {holder.name}"
        async with tercet.Client(client) as db, trio.open_nursery() as nursery:
            nursery.start_soon(holder.hold, rounds.db)
            await holder.acquired.wait()
            arguments = Arguments(db, holder.held, key, None)
            nursery.start_soon(present.run, rounds.db.serve(Room(), key))
            await settle()
            if kind == "job":
                with pytest.raises(TypeError, match="protects only commands"):
                    serve(arguments)
            else:
                with client.delaying("Range"), client.delaying("Txn", only=attempt):
                    nursery.start_soon(new.run, serve(arguments))
                    await settle()
                    await LOSSES[loss](rounds.db, holder)
                    await settle()
                await settle()
                expected = [tercet.LeaseLost, "inside"] if loss == "none" else ["inside", tercet.Conflict]
                holder.released.set()  # or its shielded body would keep a failure from ending the test
                assert states(present, new) == expected, (loss, attempt)
            holder.released.set()
            nursery.cancel_scope.cancel()

    async def test(rounds: Rounds) -> None:
        first, *others = KINDS[kind].losses
        for loss, attempt in [("none", 1), (first, 1), (first, 0), *((loss, 0) for loss in others)]:
            await try_serve(rounds, loss, attempt)

    with_rounds(test)


async def reject_batch(request: Request) -> None:
    if request.method == "CallMany":
        request.end(RpcRejected(Status.INVALID_ARGUMENT, "one call of the batch is invalid"))
    else:
        await forward(request)


async def report_new_leader(request: Request) -> None:
    request.end(TIMEOUT_LEADER_FAIL)


class NextLedger(Ledger, name="ledger", version=2):
    added: int = 0


async def roll_out(rounds: Rounds) -> None:
    cluster = rounds.simulation.cluster
    cluster.reconfigure("n1", machines=(definition_of(NextLedger),))
    rounds.simulation.sim.kill("n1")
    cluster.start_one("n1")
    await rounds.db.call(NextLedger.count)


#: The fenced request fails in one of these ways, and the hold is lost before the client learns of that.
RETRIES = {
    "refused stream": Moment(after=refuse),
    "lost request": Moment(after=time_out, is_unknown=True),
    "lost response": Moment(
        before=lambda request: request.forward(lambda response: None),
        after=time_out,
        is_unknown=True,
        is_applied=True,
    ),
    "expired session": Moment(
        stops=lambda call: [1] if call.is_command else [],
        after=fail_each_command(CallFailure.SESSION_EXPIRED),
    ),
    "types needed": Moment(
        stops=lambda call: [1] if call.is_typed else [], after=fail_each_command(CallFailure.TYPES_NEEDED)
    ),
    "rejected batch": Moment(
        stops=lambda call: [1] if call.rpc == "CallMany" else [], after=reject_batch, is_lasting=True
    ),
    "leader change": Moment(
        after=report_new_leader, is_unknown=True, meanwhile=lambda rounds: rounds.db.transfer_leadership()
    ),
    "rollout": Moment(after=time_out, is_unknown=True, meanwhile=roll_out),
}


#: These fence a call with the same code as a leadership, and have no rows of their own.
PLAIN_KINDS = ["lock", "semaphore", "queue item", "instance"]
KINDS_OF_RETRIES = [
    pytest.param([kind for kind in KINDS if kind not in PLAIN_KINDS], id="special"),
    pytest.param(PLAIN_KINDS, id="plain", marks=pytest.mark.costly),
]


@pytest.mark.parametrize("kinds", KINDS_OF_RETRIES)
@pytest.mark.parametrize("cause", RETRIES)
def test_loss_between_the_attempts_of_a_call_fences_it(cause: str, kinds: list[str]) -> None:
    members = 3 if cause == "leader change" else 1
    with_rounds(lambda rounds: rounds.run(RETRIES[cause], lost_and_kept(*kinds)), members)


class DelayedEntries:
    """Keeps the leader from proposing the entry that has a call's writes, and all later ones."""

    def __init__(self, rounds: Rounds, monkeypatch: pytest.MonkeyPatch) -> None:
        self._propose = Requests.propose_internal
        self._rounds = rounds
        self._delayed: list[tuple[Any, ...]] = []
        self._is_armed = False
        self._evaluated = trio.Event()
        monkeypatch.setattr(Requests, "propose_internal", lambda *arguments: self._on_proposal(*arguments))

    def _on_proposal(self, requests: Requests, kind: int, payload: bytes, done: Callable[..., None]) -> None:
        has_call = self._is_armed and any(cell.tag.encode() in payload for cell in self._rounds.cells)
        if kind == Command.MACHINE_WRITES and (has_call or self._delayed):
            self._delayed.append((requests, kind, payload, done))
            self._evaluated.set()
        else:
            self._propose(requests, kind, payload, done)

    async def evaluate(self, request: Request) -> None:
        """Forward a request, and return once the leader has evaluated it."""

        self._is_armed = True
        self._evaluated = trio.Event()
        self._rounds.nursery.start_soon(forward, request)
        await self._evaluated.wait()

    async def propose(self, _: Request) -> None:
        self._is_armed = False
        while self._delayed:
            self._propose(*self._delayed.pop(0))


# The end of a job's attempt is itself evaluated, and so follows every command that was evaluated earlier.
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "job"])
def test_loss_between_the_evaluation_of_a_command_and_its_entry_fences_it(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(rounds: Rounds) -> None:
        entries = DelayedEntries(rounds, monkeypatch)
        moment = Moment(before=entries.evaluate, after=entries.propose)
        lost, kept = lost_and_kept(kind)
        rows = [row for row in rows_for(kind) if CALLS[row].rpc != "Txn"]
        for row in rows:  # one at a time, because any fence of an entry stops all its calls
            await rounds.run(moment, [lost], [row])
        await rounds.run(moment, [kept], rows[-1:])

    with_rounds(test)
