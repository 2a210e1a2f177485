"""Describe the decisions of Tercet's client library."""

from __future__ import annotations

from typing import Any, Final

from tercet.core.errors import OutcomeUnknown
from tercet.core.wire.services import METHODS
from tercet.net.client.holding.handle import KeyFence, LockHandle
from tercet.net.client.keys.observe import Observer
from tercet.net.client.keys.transaction import Transaction
from tercet.net.client.machines.subscription import Subscription
from tercet.net.client.recipes.mutex import WaitQueue
from tercet.net.client.rpc.batcher import Target, _Batch
from tercet.net.client.rpc.commands import CommandSender
from tercet.net.client.rpc.lease import KeepAlive
from tercet.net.client.rpc.retry import RetryState
from tercet.net.client.rpc.watch import Watch

from ...common.objects import Component, ObjectId
from ...recording.timeline import Importance
from .describers import Area, DecisionLog, Description, listed, notable_if, relative_time

_CLIENT: Final = Area(Component.CLIENT)
AREAS: Final = (_CLIENT,)
_ARGUMENT_CHARS: Final = 40

# -- requests -------------------------------------------------------------------------------------


def _read_request(log: DecisionLog, retry: RetryState) -> tuple[str, tuple[ObjectId, ...]]:
    """Return the text and the objects of a request."""
    _, _, name = retry.path.rpartition("/")
    if retry.path not in METHODS:
        return name, ()
    request = METHODS[retry.path].request.FromString(retry.message)
    return f"{name} {log.run.reader.describe(request)}".rstrip(), log.run.reader.objects(request)


@_CLIENT.describes(RetryState, "decide")
def _retry(log: DecisionLog, retry: RetryState, error: Exception, *_: bool, **options: bool) -> Description:
    """Describe the retry of a request, and remember whether an attempt has had an unknown outcome."""
    outcome = yield
    decision = outcome.value
    if isinstance(error, OutcomeUnknown):
        log.memory["unknown outcome", retry] = type(error).__name__
    if decision is None or decision.give_up:  # the line of the request has the error
        return
    text, objects = _read_request(log, retry)
    action = "logs in and retries" if decision.log_in else "retries"
    kind = "idempotent" if retry.idempotent else "not idempotent"
    pattern = f"{action} {{}} ({kind}) after {type(error).__name__}: {{}}"
    log.add(pattern, text, error, about=objects)


@_CLIENT.describes(RetryState, "check_definite")
def _rejection(log: DecisionLog, retry: RetryState, rejection: Exception) -> Description:
    """Describe how a rejection is reported if an earlier attempt has had an unknown outcome."""
    earlier = log.memory.get(("unknown outcome", retry))
    outcome = yield
    if earlier is not None:
        text, objects = _read_request(log, retry)
        verdict = "unknown" if outcome.error else "definite"
        pattern = f"reports the failure of {{}} as {verdict}: {{}}; an earlier attempt had ended with {{}}"
        log.add(pattern, text, rejection, earlier, about=objects)


@_CLIENT.describes(Transaction, "_unchanged")
def _conditions(
    log: DecisionLog, transaction: Transaction, span: tuple[bytes, bytes], read: Any
) -> Description:
    """Describe the conditions with which a transaction guards its read of a range of keys."""
    outcome = yield
    start, end = span
    if end and not outcome.error:
        keys = ObjectId.key(start, end)
        covered = (ObjectId.key(compare.key, compare.range_end) for compare in outcome.value)
        pattern = "a transaction guards its read of {} ({} keys) with conditions on {}"
        log.add(pattern, keys, len(read.kvs), listed(covered), about=[keys])


# -- watches and views ----------------------------------------------------------------------------


def _watch_of(log: DecisionLog, watch: Watch) -> ObjectId:
    return ObjectId.watch(log.host, watch._key, watch._range_end)


@_CLIENT.describes(Watch, "_create")
def _watch_resumption(log: DecisionLog, watch: Watch) -> None:
    """Describe the revision from which a watch resumes. Its first creation gets no line."""
    was_created_before = watch.reconnects or hasattr(watch, "_connection")
    if was_created_before:
        log.add(
            "resumes {} from revision {}; it had seen revision {}, and delivers from revision {}",
            _watch_of(log, watch),
            watch._replay_from or "now",
            watch._seen_revision,
            watch.next_revision,
            about=[_watch_of(log, watch)],
            importance=notable_if(watch._seen_revision and not watch._replay_from),
        )


@_CLIENT.describes(Watch, "_read")
def _watch_response(log: DecisionLog, watch: Watch, response: Any) -> Description:
    """Describe a watch response that the client does not simply pass on.

    That is the case if it delivers other events than it has received, or if a response without events moves
    the watch's next revision.
    """
    earlier_revision = watch.next_revision
    received = [event.kv.mod_revision for event in (*watch._fragments, *response.events)]
    outcome = yield
    delivered = [] if outcome.value is None else [event.kv.mod_revision for event in outcome.value.events]
    has_moved = bool(earlier_revision) and watch.next_revision != earlier_revision  # 0 means unknown
    is_unusual = delivered != received or (has_moved and not received)
    if is_unusual and not response.fragment:  # the client waits for the rest of a fragment
        log.add(
            "{} receives the revisions {} and delivers {}; its next revision goes from {} to {}",
            _watch_of(log, watch),
            listed(received),
            listed(delivered),
            earlier_revision,
            watch.next_revision,
            about=[_watch_of(log, watch)],
        )


@_CLIENT.describes(Observer, "_wait_for_change")
def _view_wait(log: DecisionLog, view: Observer[Any], revision: int, connection: object) -> Description:
    """Describe a view's wait for a change, and the reload that follows unless events have updated it."""
    keys = ObjectId.key(*view._span)
    objects = [keys, ObjectId.watch(log.host, *view._span)]
    log.add("the view of {} was read at revision {}, and waits for a change", keys, revision, about=objects)
    outcome = yield
    if outcome.value:
        log.add("updates the view of {} from events", keys, about=objects)
    elif outcome.error != "Cancelled":
        pattern = "reloads the view of {} after " + ("an error: {}" if outcome.error else "its wait")
        log.add(pattern, keys, outcome.error, about=objects)


# -- leases, locks and elections ------------------------------------------------------------------


def _end_of_trust(log: DecisionLog, alive: KeepAlive) -> str:
    """Return until when the client assumes that its lease is alive, such as "in 2.000 s"."""
    return relative_time(alive.alive_until - log.clock.monotonic())


@_CLIENT.describes(KeepAlive, "_mark_lost")
def _lease_loss(log: DecisionLog, alive: KeepAlive) -> None:
    if not alive.lost.is_set():
        pattern = "considers lease {} lost; its trust in the lease ends {}"
        log.add(
            pattern, alive.lease_id, _end_of_trust(log, alive), about=_lease_and_its_lock(log, alive.lease_id)
        )


@_CLIENT.describes(KeepAlive, "__aexit__")
def _lease_release(log: DecisionLog, alive: KeepAlive, *_: object) -> None:
    objects = _lease_and_its_lock(log, alive.lease_id)
    pattern = "leaves the block that holds {}; its trust in the lease ends {}"
    log.add(pattern, listed(objects), _end_of_trust(log, alive), about=objects)


def _lease_and_its_lock(log: DecisionLog, lease_id: int) -> list[ObjectId]:
    """Return a lease, and the key of the lock that it holds."""
    return [ObjectId.lease(lease_id), *log.memory.get(("lock", lease_id), ())]


@_CLIENT.describes(WaitQueue, "_wait")
def _acquisition(log: DecisionLog, queue: WaitQueue, held: LockHandle, wait: float | None) -> Description:
    """Describe the end of a wait for a lock. If it is acquired, remember its key for later lines."""
    outcome = yield
    key = ObjectId.key(held.key)
    objects = [key, ObjectId.lease(held.lease.id)]
    if outcome.value:
        log.memory["lock", held.lease.id] = [key]
        pattern = "acquires the lock or leadership with {} of revision {}; its trust in the lease ends {}"
        log.add(pattern, key, held.revision, _end_of_trust(log, held.lease._alive), about=objects)
    else:
        log.add("stops waiting with {}: {}", key, outcome.error or "its time is up", about=objects)


@_CLIENT.describes(KeyFence, "lost")
def _key_loss(log: DecisionLog, owned: KeyFence) -> None:
    key = ObjectId.key(owned.key)
    pattern = "finds that it has lost {} of revision {}"
    log.add(pattern, key, owned.create_revision, about=[key, ObjectId.lease(owned.lease_id)])


# -- state machines -------------------------------------------------------------------------------


def _batch_objects(batch: _Batch) -> list[ObjectId]:
    sessions = [ObjectId.session(batch.session_id)] if batch.session_id else []
    return [*sessions, *(ObjectId.machine(command.machine) for command in batch.calls)]


@_CLIENT.describes(_Batch, "share_deadline")
def _batch_handover(log: DecisionLog, batch: _Batch) -> Description:
    """Describe whether the remaining calls of a batch enforce its deadline after the first caller leaves."""
    yield
    if not batch.has_ended and batch.calls:
        enforcers = "none" if batch.is_first_caller_waiting else "each"
        log.add(
            "the first caller leaves a batch whose deadline is {}; {} calls stay, and "
            f"{enforcers} of them enforces the deadline",
            relative_time(batch.deadline - log.clock.monotonic()),
            sum(map(len, batch.calls.values())),
            about=_batch_objects(batch),
            importance=notable_if(batch.is_first_caller_waiting),
        )


@_CLIENT.describes(CommandSender, "_send")
def _command_retry(
    log: DecisionLog,
    sender: CommandSender,
    command: Target,
    arguments: str,
    session_id: int,
    sequence: int,
    deadline: float,
    batch: bool,
) -> Description:
    """Describe a command that the client sends again after an attempt with an unknown outcome."""
    machine, method, *_ = command
    objects = [ObjectId.machine(machine)]
    if session_id:
        objects.append(ObjectId.session(session_id))
    session = session_id or "(none)"
    call = f"{machine}.{method} {arguments[:_ARGUMENT_CHARS]} as call {sequence} of session {session}"
    unknown_outcome = sender._unknown_outcomes.get(sequence)
    if unknown_outcome is not None:
        log.add("retries {} after an unknown outcome: {}", call, unknown_outcome, about=objects)
    outcome = yield
    if unknown_outcome is None and not outcome.error:
        # The method may also have retried by itself.
        attempt_error = sender._unknown_outcomes.get(sequence)
        if attempt_error is not None:
            log.add("has retried {} after an unknown outcome: {}", call, attempt_error, about=objects)


@_CLIENT.describes(CommandSender, "_is_final")
def _session_loss(
    log: DecisionLog, sender: CommandSender, failure: Any, session_id: int, unknown_outcome: Exception | None
) -> Description:
    """Describe whether the client repeats a command or gives up, after a failure that is not final."""
    outcome = yield
    is_final = outcome.value  # None if the method has raised
    if not is_final:
        verb = "gives up" if outcome.error else "repeats"
        certainty = "known" if unknown_outcome is None else "unknown"
        log.add(
            verb + " a command of session {} whose outcome was " + certainty + ": {}",
            session_id,
            failure.message,
            about=[ObjectId.session(session_id)],
            importance=notable_if(unknown_outcome),
        )


@_CLIENT.describes(Subscription, "_fetch")
def _subscription(log: DecisionLog, subscription: Subscription[Any]) -> Description:
    """Describe a subscription that continues at another position, cannot fetch, or skips events."""
    machine = ObjectId.machine(subscription._machine)
    position = subscription._after
    last_position = log.memory.get(("position", subscription))
    if last_position is not None and position != last_position:
        pattern = "the subscription to {} was at event {}, and continues after {}"
        start = "the newest event" if position is None else f"event {position}"
        log.add(pattern, machine, last_position, start, about=[machine], importance=Importance.NOTABLE)
    outcome = yield
    log.memory["position", subscription] = position if outcome.error else subscription._after
    if outcome.error not in ("", "Cancelled"):
        pattern = "the subscription to {} cannot fetch the events after {}: {}"
        log.add(pattern, machine, position, outcome.error, about=[machine])
    elif not outcome.error and position is not None and subscription._fetched:
        first_fetched, _event = subscription._fetched[0]
        skips_events = first_fetched != position + 1
        # Of several fetches in a row that skip events, only the first gets a line.
        if log.has_become_true(("skips events", subscription), skips_events):
            pattern = "the subscription to {} was at event {}, and will next deliver event {}"
            log.add(pattern, machine, position, first_fetched, about=[machine])
