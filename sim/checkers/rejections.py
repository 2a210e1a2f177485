"""Client checker: a call that raised ``Rejected`` never takes effect, whichever of its attempts were lost.

It observes the writes and state machine commands of every ``RpcClient`` in a run, above their retries, and
looks for them in a replay of the log. So no client has to read the effect. A call is identified by its
content: if several calls are equal, an effect is a violation only if all of them were rejected. It cannot
see the calls of other client libraries, so ``Checkers`` ignores its result if one has connected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch

from tercet.core.auth.commands import AUTH_COMMANDS, unwrap
from tercet.core.command import HEADER, ApplyResult, Command
from tercet.core.errors import Rejected
from tercet.core.raft.types import Entry, EntryKind
from tercet.net.client.rpc.batcher import CALL
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.commands import CommandSender
from tercet.net.client.rpc.errors import rpc_error

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.host import CURRENT_PROCESS
from ..world.world import SimWorld
from .evaluation import EvaluationChecker
from .replay import Replay

#: The writes whose request becomes the payload of an entry. Members also compact on their own.
_COMMANDS: Final = {
    "Put": Command.PUT, "DeleteRange": Command.DELETE_RANGE, "Txn": Command.TXN,
    "LeaseGrant": Command.LEASE_GRANT, "LeaseRevoke": Command.LEASE_REVOKE,
    **{name: kind for name, kind in AUTH_COMMANDS.items() if not name.endswith(("Get", "List", "Status"))},
}  # fmt: skip


class RejectionChecker:
    """``violation`` is the first rejected call that took effect. It is known after ``Replay.run``."""

    def __init__(self, sim: SimWorld) -> None:
        self.violation: Violation | None = None
        self._sim = sim
        self._unrejected_calls: Counter[Hashable] = Counter()  # by content
        self._rejected: dict[Hashable, tuple[str, str]] = {}  # the client and a description
        self._lock_names: set[bytes] = set()  # members write these keys with requests of their own

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe all clients of this process while the body runs."""
        call = RpcClient.call
        send = CommandSender.call
        query = CommandSender.query

        async def observed_call(client: RpcClient, path: str, request: Any, *args: Any, **named: Any) -> Any:
            """Identify a write by the content that its entry will have, and observe its outcome."""
            method = path.rpartition("/")[2]
            if method in ("Lock", "Campaign"):
                self._lock_names.add(request.name)
            content = _content_of(path, method, request)
            with self._counting_call(method, content):
                return await call(client, path, request, *args, **named)

        async def observed_send(
            sender: CommandSender, command: Any, text: str, *args: Any, **named: Any
        ) -> Any:
            with self._counting_call("Call", (command.machine, command.method, text)):
                outcome = await send(sender, command, text, *args, **named)
            if not isinstance(outcome, str):  # a failure, which the sender returns instead of raising it
                error = rpc_error(outcome.code, outcome.message)
                if isinstance(error, Rejected):
                    self._record_rejection("Call", (command.machine, command.method, text), error)
            return outcome

        async def observed_query(
            sender: CommandSender, method: Any, text: str, *args: Any, **named: Any
        ) -> Any:
            # The leader may evaluate the retry of a query in an entry. Count the query, so that this entry is
            # not taken for the effect of an equal call that was rejected.
            self._unrejected_calls[method.machine, method.method, text] += 1
            return await query(sender, method, text, *args, **named)

        with (
            patch.object(RpcClient, "call", observed_call),
            patch.object(CommandSender, "call", observed_send),
            patch.object(CommandSender, "query", observed_query),
        ):
            yield

    @contextmanager
    def _counting_call(self, method: str, content: Hashable) -> Iterator[None]:
        """Count a call as one that may take effect, unless the body raises ``Rejected``."""
        self._unrejected_calls[content] += 1
        try:
            yield
        except Rejected as error:
            self._record_rejection(method, content, error)
            raise

    def _record_rejection(self, method: str, content: Hashable, error: Rejected) -> None:
        """Stop counting a call as unrejected, and keep its error for a report. Ignore a killed client."""
        process = CURRENT_PROCESS.get(None)
        if process is not None and process.alive:
            self._unrejected_calls[content] -= 1
            text = f"{method} {content!r:.200} raised {error!r} at {self._sim.now:.3f} s"
            self._rejected[content] = process.host.name, text

    def on_replayed(
        self, replay: Replay, evaluation: EvaluationChecker, entry: Entry, result: ApplyResult
    ) -> None:
        """Check each call that has taken effect in a replayed entry."""
        if result.error is not None or entry.kind != EntryKind.NORMAL or not entry.data:
            return
        kind = entry.data[0]
        payload = entry.data[HEADER.size :]
        if kind == Command.AS_USER:
            _, kind, payload = unwrap(payload)
        # The entry has only rows. The evaluation checker knows the calls from which they were computed.
        if kind == Command.MACHINE_WRITES:
            for content in evaluation.calls.get(replay.machine.custom.last, ()):
                self._report_if_rejected(content, entry, result)
            return
        if kind in (Command.TXN, Command.DELETE_RANGE):
            if not result.events:  # it has had no effect
                return
            # A member writes the keys of a lock itself, with requests that can equal those of a client.
            if result.events[0].record.key.startswith(tuple(self._lock_names)):
                return
        self._report_if_rejected((kind, payload), entry, result)

    def _report_if_rejected(self, content: Hashable, entry: Entry, result: ApplyResult) -> None:
        """Report the effect of a call if all calls with this content were rejected."""
        if content in self._rejected and not self._unrejected_calls[content] and not self.violation:
            client, text = self._rejected[content]
            detail = f"{text}, but took effect in entry {entry.index}"
            objects = [ObjectId.key(event.record.key) for event in result.events[:1]]
            if isinstance(content, tuple) and isinstance(content[0], str):  # a call of a state machine
                objects.append(ObjectId.machine(content[0]))
            objects += (ObjectId.entry(entry.index), ObjectId.component(Component.CLIENT))
            discrepancy = Discrepancy(detail, tuple(objects))
            self.violation = discrepancy.violation(Checker.DRIVER, "definite rejection", client)


def _content_of(path: str, method: str, request: Any) -> Hashable:
    """Return the value by which the replay recognizes a call, or None for a call that is not checked."""
    if method in _COMMANDS:
        return _COMMANDS[method], request.SerializeToString()
    # A request with ``inline_failure`` is one attempt of a ``CommandSender``, whose whole call is observed.
    if path == CALL and not request.inline_failure:
        return request.machine, request.method, request.arguments
    return None
