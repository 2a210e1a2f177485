"""The v2 API workload: clients write, compare-and-swap, read and watch over HTTP, on random members.

The history stores indexes as revisions, and each key with its created and modified index. Keys under ``/k``
are permanent. Keys under ``/t`` have TTLs and are occasionally refreshed. They are read again after all
faults have healed and all TTLs have passed.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from tercet.core.errors import OutcomeUnknown, Rejected

from ..history.format import Kv, Operation, Response, Watch, WatchBatch, WatchEvent
from .clients.v2 import V2Client, V2Reply
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext

__all__ = ["LINGER_SECONDS", "TIMED", "use_v2"]

KEPT: Final = "/k"
TIMED: Final = "/t"
#: How long clients wait before the final reads: the longest TTL plus a margin.
LINGER_SECONDS: Final = 8.0
_TTLS: Final = (1, 2, 3)
_LOOKED_AT: Final = 20  # keys that each client reads at the end
_CALL_SECONDS: Final = 2.0
_METHODS: Final = {"get": "GET", "delete": "DELETE"}
_with = msgspec.structs.replace
_KINDS: Final = {"put": 35, "get": 30, "cas": 15, "delete": 5, "timed": 10, "refresh": 8, "look": 8}


async def use_v2(
    recorder: Recorder, setting: ClientContext, *, keys: int, pause_ms: int, watches: bool
) -> None:
    """Run one client until ``setting.stop``, then do the final reads after all TTLs have passed."""
    caller = _Caller(recorder, setting, keys)
    async with trio.open_nursery() as nursery:
        if watches:
            nursery.start_soon(_Follower(recorder, setting).run)
        while not setting.stop.is_set():
            await caller.one_call()
            await setting.world.clock.sleep(caller.draw.randrange(1, pause_ms + 1) / 1000)
        recorder.healed(setting.now())
        nursery.cancel_scope.cancel()
    await setting.world.clock.sleep(LINGER_SECONDS)
    for key in caller.timed[-_LOOKED_AT:]:
        await caller.call(Operation(setting.number, "get", 0, key=key))


def _client(setting: ClientContext, member: str) -> V2Client:
    return V2Client(setting.world, member.removeprefix("http://").partition(":")[0])


class _Caller:
    """One process. It runs one operation at a time, each on a new connection."""

    def __init__(self, recorder: Recorder, setting: ClientContext, keys: int) -> None:
        self.recorder, self.setting = recorder, setting
        self.draw = setting.world.rng.stream("calls")
        self.keys = [f"{KEPT}/{number}" for number in range(keys)]
        self.timed: list[str] = []  # this client's keys with TTLs
        self.seen: dict[str, int] = {}  # the last modified index that this client saw, per key
        self.serial = 0

    async def one_call(self) -> None:
        kind = self.draw.choices(list(_KINDS), list(_KINDS.values()))[0]
        key = self.draw.choice(self.keys)
        asked = Operation(self.setting.number, kind, 0, key=key)
        if kind == "timed":
            self.serial += 1
            self.timed.append(f"{TIMED}/{self.setting.number}.{self.serial}")
            await self.call(_with(asked, f="put", key=self.timed[-1], lease=self.draw.choice(_TTLS)))
        elif kind in ("refresh", "look"):
            if self.timed:
                key, ttl = self.timed[-1], self.draw.choice(_TTLS)
                await self.call(
                    _with(asked, f="get", key=key) if kind == "look" else _with(asked, key=key, lease=ttl)
                )
        else:
            await self.call(_with(asked, at=self.seen.get(key, 0) if kind == "cas" else 0))

    async def call(self, asked: Operation) -> None:
        """Run an operation on a random member. ``lease`` is the TTL; ``at`` is the index that a cas
        expects.
        """
        if asked.f in ("put", "cas"):
            self.serial += 1
            asked = _with(asked, value=f"{self.setting.number}.{self.serial}")
        member = self.draw.choice(self.setting.endpoints)
        answer = await self.recorder.call(asked, partial(self._perform, asked, member), self.setting.now)
        if isinstance(answer, Response):
            for kv in answer.kvs:
                self.seen[kv.key] = kv.mod_revision

    async def _perform(self, asked: Operation, member: str) -> Response:
        reply: V2Reply | None = None
        async with _client(self.setting, member) as client:
            with self.setting.world.clock.timeout(_CALL_SECONDS):
                reply = await client.ask(_METHODS.get(asked.f, "PUT"), asked.key, **_fields(asked))
        if reply is None or reply.status >= 500:
            raise OutcomeUnknown("request timed out" if reply is None else str(reply.body))
        if asked.f == "get" and reply.status == 404:
            return Response(reply.index)
        if reply.status >= 400:
            raise Rejected(reply.body["message"])
        return Response(reply.index, (_kv(reply.node),))


def _fields(asked: Operation) -> dict[str, str | int]:
    if asked.f == "get":
        return {"quorum": "true"}
    if asked.f == "delete":
        return {}
    if asked.f == "refresh":
        return {"refresh": "true", "prevExist": "true", "ttl": asked.lease}
    found: dict[str, str | int] = {"value": str(asked.value)}
    if asked.lease:
        found["ttl"] = asked.lease
    if asked.f == "cas":
        found |= {"prevIndex": asked.at} if asked.at else {"prevExist": "false"}
    return found


def _kv(node: dict[str, Any]) -> Kv:
    return Kv(node["key"], node.get("value", ""), node["createdIndex"], node["modifiedIndex"], 0)


class _Follower:
    """A v2 watcher. It long-polls or streams, and resumes after the last event."""

    def __init__(self, recorder: Recorder, setting: ClientContext) -> None:
        self.recorder, self.setting = recorder, setting
        self.draw = setting.world.rng.stream("watch")
        self.next = 0  # the index to resume at; 0: the current index

    async def run(self) -> None:
        """Watch until canceled."""
        clock = self.setting.world.clock
        while True:
            async with _client(self.setting, self.draw.choice(self.setting.endpoints)) as client:
                with clock.timeout(self.draw.randrange(2, 12)), suppress(OutcomeUnknown):
                    await self._listen(client, stream=self.draw.random() < 0.3)
            await clock.sleep(self.draw.randrange(1, 200) / 1000)

    async def _listen(self, client: V2Client, *, stream: bool) -> None:
        fields: dict[str, str | int] = {"wait": "true", "recursive": "true"}
        if self.next:
            fields["waitIndex"] = self.next
        if stream:
            fields["stream"] = "true"
        asked, start = self.recorder.time(self.setting.now()), self.next
        await client.begin("GET", KEPT, **fields)
        record = None
        while (reply := await client.next()) is not None:
            if reply.status != 200:  # the requested index is no longer in the event history
                self.next = 0
                return
            if record is None:
                number = self.setting.number
                watch = Watch(number, KEPT, asked, start_revision=start, created_revision=reply.index)
                record = self.recorder.watch(watch)
            event = reply.body
            kind = "put" if "value" in event["node"] else "delete"
            kv = _kv(event["node"])
            now = self.recorder.time(self.setting.now())
            record.add(WatchBatch(now, kv.mod_revision, (WatchEvent(kind, kv),)))  # type: ignore[arg-type]
            self.next = kv.mod_revision + 1
