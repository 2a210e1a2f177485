"""Planted bugs in user state machines: the replication of writes, sessions, timers and subscriptions."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from tercet.core.command import ApplyResult
from tercet.core.machine_rows import MachineRows, Writes
from tercet.core.wire.proto.machines_pb2 import SubscriptionRequest
from tercet.net.client.machines.subscription import Subscription
from tercet.net.client.recipes.named_subscription import NamedSubscription
from tercet.net.client.rpc.batcher import Target, _Batch
from tercet.net.client.rpc.commands import CommandSender
from tercet.net.replica.requests import Requests
from tercet.net.server.machines.leader import Leader
from tercet.net.server.machines.queries import Queries
from tercet.net.statemachine.calls.requests import Calls
from tercet.net.statemachine.calls.sessions import Sessions
from tercet.net.statemachine.calls.transaction import Transaction
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evaluator.evaluator import Evaluator
from tercet.net.statemachine.rows.layout import SESSIONS, TIMERS, Timer, short_key
from tercet.net.statemachine.rows.timers import _DUE_TIME, TimerQueue

from .mutation import Mutation, replaced

_send = CommandSender._send
_fetch = Subscription._fetch
_set_timer = Transaction.set_timer
_init = Evaluator.__init__
_known = Sessions.calls_to_skip
_propose = Requests.propose_internal
_evaluate = Queries._evaluate


def _follows_by_number(self: MachineRows, writes: Writes, term: int) -> bool:
    return writes.previous[1] == self.last[1]


def _ignore(_: object) -> None:
    pass


def _respond_when_proposed(self: Requests, kind: int, payload: bytes, done: Callable[[Any], None]) -> None:
    if isinstance(done, partial) and isinstance(leader := getattr(done.func, "__self__", None), Leader):
        # The entry no longer counts as in flight, so the leader would evaluate it again in an endless loop.
        vars(leader)["_is_outdated"] = lambda: False
        done(ApplyResult(0, 0, self._replica.machine.revision))
        done = _ignore
    _propose(self, kind, payload, done)


def _query_pending_rows(self: Queries, queries: Any, rows: Any, log: Any) -> Any:
    evaluator = self._forward.__self__._leader._evaluator  # type: ignore[attr-defined]
    return _evaluate(self, queries, rows if evaluator is None else evaluator._rows, log)


def _init_with_applied_rows(self: Evaluator, definitions: Any, applied: MachineRows, *rest: Any) -> None:
    _init(self, definitions, applied, *rest)
    vars(self._rows)["applied"] = applied  # a new attribute of ``Sessions`` would itself be a violation


@contextmanager
def _sessions_from_applied_rows() -> Iterator[None]:
    with (
        replaced(Evaluator, "__init__", _init_with_applied_rows),
        replaced(Sessions, "calls_to_skip", _known_if_applied),
    ):
        yield


def _known_if_applied(self: Sessions, name: str, calls: Calls) -> dict[int, bytes | Failure]:
    """Forget the stored result of each call whose session row has not been applied yet."""
    known = _known(self, name, calls)
    session = self._user(name).sessions.get(calls.session)
    applied = vars(self._rows)["applied"].groups.get(SESSIONS, ())
    for position, sequence in enumerate(calls.sequences):
        if session is not None and (key := session.row_by_sequence.get(sequence)) and key not in applied:
            session.result_rows = [row for row in session.result_rows if row[1] != key]
            session.row_by_sequence = {
                number: row for number, row in session.row_by_sequence.items() if row != key
            }
            del known[position]
    return known


async def _send_without_session(
    self: CommandSender, command: Target, arguments: str, session_id: int, sequence: int,
    deadline: float, batch: bool,
) -> Any:  # fmt: skip
    """Send the retry of a command with an unknown outcome without its session."""
    return await _send(
        self,
        command,
        arguments,
        0 if sequence in self._unknown_outcomes else session_id,
        sequence,
        deadline,
        batch,
    )


def _remove_from_index(self: TimerQueue, timer: Timer) -> int:
    index = self._rows[self._due_group]
    # An entry that this bug has left behind may have an earlier due time than the timer that has replaced it.
    # If it stayed, the timer would fire without end.
    for key in [key for key in index if key[_DUE_TIME.size :] == short_key(timer.name.encode())]:
        index.pop(key)  # without a write for the next entry
    return 0


def _keep_replaced_timer(self: Transaction, name: str, *rest: Any) -> None:
    if name.encode() not in self.scope.rows[self.scope.definition.name + TIMERS]:
        _set_timer(self, name, *rest)


async def _fetch_from_now_after_reconnect(self: Subscription[Any]) -> None:
    connection = self._client.current_connection
    if vars(self).setdefault("connection", connection) is not connection:
        vars(self)["connection"] = connection
        self._after = None
    await _fetch(self)


async def _fetch_and_acknowledge(self: NamedSubscription[Any]) -> None:
    if self._acknowledged < (self._after or 0):
        self._acknowledged = await self._change_subscription(SubscriptionRequest.ACKNOWLEDGE, self._after)
    await Subscription._fetch(self)


def _mutation(name: str, origin: str, description: str, needs: str, *patch: Any) -> Mutation:
    return Mutation(name, origin, description, needs, lambda: replaced(*patch), world="simulated")


MUTATIONS = (
    _mutation(
        "writes-without-predecessor",
        "CockroachDB's lease applied index",
        "The writes of a state machine entry take effect whatever state they were computed from.",
        "a leader that is deposed between evaluating a command and appending its entry",
        MachineRows, "follows", lambda *_: True,
    ),
    _mutation(
        "predecessor-without-term",
        "ZooKeeper's zxid, which includes the epoch",
        "A state machine entry names its predecessor by a number only, which two leaders can both use.",
        "entries of a deposed leader that reach the log after entries of its successor",
        MachineRows, "follows", _follows_by_number,
    ),
    _mutation(
        "result-before-commit",
        "Redis with asynchronous replication",
        "The leader sends the result of a command as soon as it has proposed its writes.",
        "a query or a leader change right after a command",
        Requests, "propose_internal", _respond_when_proposed,
    ),
    _mutation(
        "query-sees-pending-writes",
        "dirty reads in MongoDB 2.6 (Jepsen)",
        "A query on the leader reads the writes of entries that are not committed yet.",
        "a query on the leader while an entry is being replicated",
        Queries, "_evaluate", _query_pending_rows,
    ),
    Mutation(
        "pending-retry-evaluated-again",
        "Ongaro's thesis, section 6.3",
        "The leader recognizes a retry only if the entry of the first attempt is applied.",
        "a retry that reaches the leader while the first attempt is being replicated",
        _sessions_from_applied_rows, world="simulated",
    ),
    _mutation(
        "retry-without-session",
        "Ongaro's thesis, section 6.3",
        "The client retries a state machine command without its session, so it is applied again.",
        "a command that is committed, but whose response is lost",
        CommandSender, "_send", _send_without_session,
    ),
    _mutation(
        "overdue-timer-fires-twice",
        "schedulers that catch up after a failover",
        "A timer that has fired keeps its row, so the next leader fires it again.",
        "a leader change after a timer has fired",
        TimerQueue, "remove", _remove_from_index,
    ),
    _mutation(
        "replaced-timer-keeps-row",
        "a blind round of planted bugs",
        "Setting a timer again does not change its row, so it fires at its first time.",
        "a timer that is replaced before it fires",
        Transaction, "set_timer", _keep_replaced_timer,
    ),
    _mutation(
        "subscription-resumes-from-now",
        "watch clients that reconnect without a position",
        "After a reconnect, a subscription continues with future events and skips those in between.",
        "a subscriber that loses its connection while events are emitted",
        Subscription, "_fetch", _fetch_from_now_after_reconnect,
    ),
    _mutation(
        "acknowledged-on-fetch",
        "Kafka's automatic offset commit",
        "A named subscription acknowledges the delivered events when it fetches the next ones.",
        "a consumer that reads on and then stops without an acknowledgment",
        NamedSubscription, "_fetch", _fetch_and_acknowledge,
    ),
    _mutation(
        "batch-without-deadline",
        "Tercet's batching of calls",
        "Only the first caller of a batch enforces its deadline, even if that caller is cancelled.",
        "a batch that gets no response, and a cancellation of its first caller",
        _Batch, "share_deadline", _ignore,
    ),
)  # fmt: skip
