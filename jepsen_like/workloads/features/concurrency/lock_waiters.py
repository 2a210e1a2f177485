"""Pass a lock, a leadership or a semaphore along its waiters, while they lose responses and connections.

Each holder is released or evicted in turn, often while the waiters are offline and the revision of that
change is compacted. The next waiter must acquire, and an observer of the election must show it.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from functools import partial
from typing import Final

import trio

from tercet.net.client.conflict import Conflict
from tercet.net.client.lease import LeaseLost
from tercet.net.client.recipes.election import LeaderHandle
from tercet.net.client.recipes.mutex import LockHandle, NotAcquired
from tercet.net.client.values import KeyValue

from ..base import Anomaly, FeatureClient
from ..client_group import ClientGroup, Follower, Participant, open_group
from .holders import Holder, check_exclusion, revoke

__all__ = ["check_waiters"]

_TTL: Final = 6  # the loss of its lease would wake a waiter that has missed a release
_WAITERS: Final = 2
_LONG_WAIT_SECONDS: Final = 1e6  # it never passes, even if clocks jump


class _Contender(Holder[LockHandle]):
    """One attempt of a participant to acquire and hold."""

    def __init__(
        self, feature: FeatureClient, name: str, api: str, participant: Participant, value: str
    ) -> None:
        super().__init__(feature, name, api)
        self.participant = participant
        self.value = value  # what it publishes; "" unless it campaigns
        self.release = trio.Event()  # ends the body


async def check_waiters(feature: FeatureClient, size: int) -> None:
    """Run the contenders of a semaphore with ``size`` slots. With 1, they mix locks and campaigns."""
    async with open_group(feature, size + _WAITERS + 1) as group:
        await _WaitQueueModel(group, size).run()


class _WaitQueueModel:
    """Passes a lock, a leadership or the slots of a semaphore along its contenders."""

    def __init__(self, group: ClientGroup, size: int) -> None:
        """Choose a new name. The group's last participant observes, and the others contend."""
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.size = size
        self.name = self.feature.name()
        self.contenders: list[_Contender] = []  # in the order of their starts
        self.highest_token = 0  # of the holders that certainly were owners
        self.evicted_tokens: set[int] = set()  # of waiters whose keys were deleted before their turn
        self.observed_token = 0  # of the last leader that the observer has shown
        self.observer = group.participants[-1]
        self.follower: Follower[KeyValue[str] | None] | None = None  # only of an election

    async def run(self) -> None:
        """Queue up all contenders, and end one holder after another until none is left."""
        group = self.group
        db = self.observer.db
        if self.size == 1:
            self.follower = Follower(group, db.election(self.name).leaders(), self._check_leader)
        with ExitStack() as delay:
            if self.rng.random() < 0.5:  # the first release precedes the watch of the first waiter
                delay.enter_context(group.participants[self.size].proxy.delaying_watches())
            await self._queue_up()
            # Do not wait for free slots to be taken here. If a fault has ended a holder's lease, the first
            # waiter cannot see that while its watch is delayed.
            await self._end_one_holder()
        while not all(contender.has_ended for contender in self.contenders):
            await group.until(f"a free slot of {self.name}", self._is_settled)
            await self._end_one_holder()
        if self.follower is not None:
            await self.follower.until("that there is no leader", lambda leader: leader is None)

    async def _queue_up(self) -> None:
        """Start the holders and the waiters, and one more waiter that gives up."""
        group = self.group
        for position, participant in enumerate(group.participants[:-1]):
            if self.rng.random() < 0.2:  # applications may keep other keys below the prefix
                key = f"{self.name}/setting-{position}"
                await self.feature.expect_ok("put", partial(self.feature.db.put, key, "x"), key=key)
            if position < self.size:
                first = self._start(participant, wait=0)
                await group.until("a free lock", partial(_has_acquired, first))
            else:
                self._start(participant, wait=self.rng.choice((None, None, _LONG_WAIT_SECONDS)))
                await group.until("the watch of a waiter", partial(_is_watching, participant))
        impatient = self._start(self.observer, wait=self.rng.choice((0, 0.01, 0.2)))
        impatient.release.set()
        await group.until("the timeout of a waiter", lambda: impatient.has_ended)
        if self.rng.random() < 0.3:
            await self._evict_waiter()

    def _start(self, participant: Participant, wait: float | None) -> _Contender:
        """Start a contender that uses a random fitting API and waits ``wait`` seconds; None: forever."""
        db = participant.db
        name = self.rng.choice((self.name, self.name.encode()))
        value = ""
        scope: AbstractAsyncContextManager[LockHandle]
        if self.size > 1:
            api = "db.semaphore()"
            scope = db.semaphore(name, self.size, ttl=_TTL, wait=wait)
        elif self.rng.random() < 0.4:
            api = "db.lock()"
            scope = db.lock(name, ttl=_TTL, wait=wait)
        else:
            api = "Election.campaign()"
            value = f"candidate {len(self.contenders)}"
            scope = db.election(self.name).campaign(value, ttl=_TTL, wait=wait)
        contender = _Contender(self.feature, self.name, api, participant, value)
        # The first contenders find free slots, so they must acquire even without waiting.
        may_time_out = len(self.contenders) >= self.size and wait not in (None, _LONG_WAIT_SECONDS)
        self.contenders.append(contender)
        self.group.start(self._contend, contender, scope, may_time_out)
        return contender

    async def _contend(
        self, contender: _Contender, scope: AbstractAsyncContextManager[LockHandle], may_time_out: bool
    ) -> None:
        try:
            async with contender.hold(scope) as held:
                self._check_acquisition(contender, held.revision)
                await contender.release.wait()
        except NotAcquired as error:
            self.feature.check(may_time_out, f"a contender for {self.name} gave up without a reason: {error}")

    def _check_acquisition(self, contender: _Contender, token: int) -> None:
        """Check that a new holder has a free slot, was not evicted while waiting, and has a new token."""
        check = self.feature.check
        since = contender.operation.since
        holds = [other.operation for other in self.contenders if other.is_owner]
        check_exclusion(self.feature, self.name, self.size, holds)
        text = f"a waiter acquired {self.name} although it was evicted"
        check(token not in self.evicted_tokens, text, since)
        if self.size == 1 and contender.is_owner:
            text = (
                f"fencing token {token} of {self.name} is not above the previous token {self.highest_token}"
            )
            check(token > self.highest_token, text, since)
            self.highest_token = token

    def _check_leader(self, leader: KeyValue[str] | None) -> None:
        if leader is not None:
            text = f"leader {leader.create_revision} was observed after leader {self.observed_token}"
            self.feature.check(leader.create_revision >= self.observed_token, text)
            self.observed_token = leader.create_revision

    async def _evict_waiter(self) -> None:
        """Remove the last key of the queue. Its waiter must queue again with a new key."""
        feature = self.feature
        rows = await feature.expect_ok("range", partial(feature.db.range, prefix=f"{self.name}/"))
        last_key = max((row for row in rows if row.lease), key=lambda row: row.create_revision, default=None)
        if last_key is None:
            return
        owner_tokens = [other.handle.revision for other in self.contenders if other.handle and other.is_owner]
        if len(owner_tokens) < self.size or last_key.create_revision <= max(owner_tokens):
            return  # the key may belong to a holder
        owners = [other for other in self.contenders if other.is_owner]
        waiters = [other for other in self.contenders if other.handle is None]
        for waiter in waiters:  # if a holder loses its lease now, the waiter can acquire before its eviction
            waiter.may_be_evicted = True
        if self.rng.random() < 0.5:
            await feature.expect_ok("delete", partial(feature.db.delete, last_key.key), key=last_key.key)
        else:
            await revoke(feature, last_key.lease)
        # If every holder still owns its key, the waiter cannot have acquired before its eviction.
        if all(other.is_owner for other in owners):
            self.evicted_tokens.add(last_key.create_revision)
            for waiter in waiters:
                waiter.may_be_evicted = False

    def _holders(self) -> list[_Contender]:
        return [contender for contender in self.contenders if contender.is_inside]

    def _is_settled(self) -> bool:
        """Return whether every slot has a holder, or no contender is left to take it."""
        remaining = sum(not contender.has_ended for contender in self.contenders)
        return len(self._holders()) >= min(self.size, remaining)

    async def _end_one_holder(self) -> None:
        """End the scope of a random holder, if there is one, by an eviction or by a release."""
        group = self.group
        if not self._holders():
            return
        holder = self.rng.choice(self._holders())
        await self._check_election(holder)
        await group.pause()
        other_participants = [
            participant for participant in group.participants if participant is not holder.participant
        ]
        if self.rng.random() < 0.5:
            async with group.disturbing(*group.participants):
                await holder.evict()
            if self.rng.random() < 0.3:  # the exit races with the detection of the loss
                holder.release.set()
            await self._check_fencing(holder)
            await group.until(
                f"the cancellation of an evicted holder of {self.name}", lambda: holder.has_ended
            )
        else:
            async with group.disturbing(*other_participants):
                holder.release.set()
                await group.until(f"the release of {self.name}", lambda: holder.has_ended)

    async def _check_election(self, holder: _Contender) -> None:
        """Let a leader proclaim a value, and check that readers and the observer get it."""
        handle = holder.handle
        if self.follower is None or handle is None:
            return
        if isinstance(handle, LeaderHandle) and self.rng.random() < 0.6:
            holder.value += ", elected"
            try:
                await handle.proclaim(holder.value)
            except Conflict as error:
                self.feature.check(not holder.is_owner, f"the leader could not proclaim a value: {error}")
        expected = handle.key.decode(), holder.value

        def is_current(leader: KeyValue[str] | None) -> bool:
            return not holder.is_owner or (leader is not None and (leader.key, leader.value) == expected)

        is_serializable = self.rng.random() < 0.2
        leader = await self.observer.db.election(self.name).leader(serializable=is_serializable)
        self.feature.check(
            is_serializable or is_current(leader), f"the leader is {leader}, should be {expected}"
        )
        await self.follower.until(f"the leader {expected}", is_current)

    async def _check_fencing(self, evicted: _Contender) -> None:
        """Check that the handle of an evicted holder permits no write."""
        handle = evicted.handle
        assert handle is not None
        with suppress(Conflict):
            if isinstance(handle, LeaderHandle):
                await handle.proclaim("deposed")
            else:
                await self.observer.db.put(f"{self.name}.last", "", held=handle, idempotent=True)
            text = f"the evicted holder of {self.name} with token {handle.revision} has made a fenced write"
            raise Anomaly(text, evicted.operation.since, violates="fencing")
        if evicted.has_ended:
            with suppress(LeaseLost):
                handle.check()
                text = f"check() has confirmed the evicted holder of {self.name} with token {handle.revision}"
                raise Anomaly(text, evicted.operation.since, violates="fencing")


def _is_watching(participant: Participant) -> bool:
    """Return whether a contender watches its predecessor, or its own key if it has acquired."""
    return participant.proxy.calls["Watch"] > 0


def _has_acquired(contender: _Contender) -> bool:
    return contender.handle is not None
