"""Register instances, remove their entries, and change their health. An observer must follow every change."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import trio

from tercet.core.errors import TercetError
from tercet.net.client.holding.severity import is_transient
from tercet.net.client.recipes.registry import Registration

from ...workload import feature_workload
from ..base import FeatureClient
from ..client_group import ClientGroup, Follower, Participant, open_group
from .holders import revoke

_TTL: Final = 3


class _Instance:
    """A service that registers itself."""

    def __init__(self, name: str, participant: Participant) -> None:
        self.name = name
        self.participant = participant
        self.value = ""  # what it must publish
        self.is_healthy = False  # the result of its health check, if it has one
        self.has_started = False  # the body has begun
        self.release = trio.Event()  # ends the body
        self.has_left = False  # the scope has ended

    async def check_health(self) -> bool:
        return self.is_healthy


@feature_workload(
    "registries",
    checks="registry guarantee",
    gateway=False,
    pause_ms=800,
    summary="A registry and its observers follow the instances and their health. A lost entry returns.",
)
async def run_registries(feature: FeatureClient) -> None:
    """Check a new registry with an observer and two instances."""
    async with open_group(feature, size=3) as group:
        await _RegistryModel(group).run()


class _RegistryModel:
    """Changes two instances step by step, and knows which entries the registry may and must have.

    The monitored instance has a health check, and must be listed only while it is healthy. The plain instance
    has none. After each step, the observer must eventually show exactly the ``expected`` entries.
    """

    def __init__(self, group: ClientGroup) -> None:
        """Choose a new registry, and start to observe it."""
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.name = self.feature.name()
        self.observer = group.participants[0]
        self.plain_instance = _Instance("10.0.0.1:80", group.participants[1])
        self.monitored_instance = _Instance("dns:/é", group.participants[2])
        self.registry = self.observer.db.registry(self.name)
        self.allowed: dict[str, str] = {}  # the entries that may have been written so far
        self.expected: dict[str, str] = {}  # the entries that must exist eventually
        self.follower = Follower(group, self.registry.changes(), self._check_entries_are_allowed)

    async def run(self) -> None:
        """Let the instances join, change their health, lose an entry and leave, in this order."""
        self.group.start(self._run_instance, self.monitored_instance)
        await self.group.until(
            "the body of an unhealthy instance", lambda: self.monitored_instance.has_started
        )
        await self._register_plain_instance()
        await self._set_health(is_healthy=True)
        await self._evict(self.rng.choice((self.plain_instance, self.monitored_instance)))
        await self._set_health(is_healthy=False)
        if self.rng.random() < 0.5:
            await self._set_health(is_healthy=True)
            await self._leave(self.monitored_instance)
        await self._leave(self.plain_instance)
        if self.rng.random() < 0.3:
            await self._check_draining()

    def _check_entries_are_allowed(self, entries: dict[str, str]) -> None:
        text = f"{self.name} lists {entries}, but only {self.allowed} were registered and healthy"
        self.feature.check(entries.items() <= self.allowed.items(), text)

    async def _wait_for_observer(self) -> None:
        await self.follower.until(f"the instances {self.expected}", lambda entries: entries == self.expected)
        await self.group.pause()

    def _draw_options(self, instance: _Instance) -> dict[str, Any]:
        """Return arguments of ``register``, and set the value that they must publish."""
        instance.value = self.rng.choice(("", "blue"))
        options: dict[str, Any] = {"value": instance.value}
        if instance is self.monitored_instance:
            # The numbers of consecutive checks that must pass before it is listed, and fail before it is not.
            rise, fall = self.rng.choices((1, 2), k=2)
            options.update(check=instance.check_health, interval=0.1, rise=rise, fall=fall)
        return options

    async def _run_instance(self, instance: _Instance) -> None:
        """Register an instance, and keep it registered until ``instance.release`` is set.

        An instance without a health check may fail only before its body begins. One with a health check
        registers in the background, so it must never get a transient error.
        """
        options = self._draw_options(instance)
        if instance is self.plain_instance:
            self._expect_entry_of(instance)
        registry = instance.participant.db.registry(self.name)
        try:
            async with registry.register(instance.name, ttl=_TTL, **options):
                instance.has_started = True
                await instance.release.wait()
        except TercetError as error:
            if instance is self.plain_instance:
                self.feature.check(not instance.has_started, f"a registered instance got {error!r}")
            else:
                self.feature.check(not is_transient(error), f"an instance with a health check got {error!r}")
            raise
        instance.has_left = True

    def _expect_entry_of(self, instance: _Instance) -> None:
        self.allowed[instance.name] = instance.value
        self.expected[instance.name] = instance.value

    async def _register_plain_instance(self) -> None:
        """Register the instance without a health check. Readers and the observer must then list it."""
        feature = self.feature
        began_at = feature.now
        async with self.group.disturbing(self.observer):
            self.group.start(self._run_instance, self.plain_instance)
            await self.group.until("the registration of an instance", lambda: self.plain_instance.has_started)
        is_serializable = self.rng.random() < 0.2
        entries = await self.registry.instances(serializable=is_serializable)
        self._check_entries_are_allowed(entries)
        may_have_expired = feature.clocks_jump or feature.now >= began_at + _TTL / 2
        if not is_serializable and not may_have_expired:
            feature.check_equal("the instances after a registration", entries, self.expected)
        await self._wait_for_observer()

    async def _set_health(self, *, is_healthy: bool) -> None:
        """Change the result of the health check. The observer must then add or remove that instance."""
        if is_healthy:
            self._expect_entry_of(self.monitored_instance)
        else:
            del self.expected[self.monitored_instance.name]
        async with self.group.disturbing(self.observer, self.monitored_instance.participant):
            self.monitored_instance.is_healthy = is_healthy
            await self.feature.clock.sleep(0.25)  # time for 2 health checks, the highest rise or fall
        await self._wait_for_observer()

    async def _evict(self, instance: _Instance) -> None:
        """Delete an entry or revoke its lease. The instance must write it again."""
        feature = self.feature
        key = f"{self.name}/{instance.name}"
        read = partial(feature.db.entry, key)
        entry = await self.group.read_until(f"the entry {key}", read)
        async with self.group.disturbing(self.observer, instance.participant):
            if self.rng.random() < 0.5:
                await feature.expect_ok("delete", partial(feature.db.delete, key), key=key)
            else:
                await revoke(feature, entry.lease)
        await feature.clock.sleep(0.4)
        entry = await self.group.read_until(f"the lost entry {key} to be written again", read)
        feature.check(entry.lease != 0, f"{key} was written again without a lease")
        await self._wait_for_observer()

    async def _leave(self, instance: _Instance) -> None:
        """End the scope of a listed instance. The observer must then remove it."""
        del self.expected[instance.name]
        async with self.group.disturbing(self.observer):
            instance.release.set()
            await self.group.until("the exit of an instance", lambda: instance.has_left)
        await self._wait_for_observer()

    async def _check_draining(self) -> None:
        """Check that an entry is gone once ``wait_removed`` has confirmed that, also after an outage.

        ``tercet ctl register`` uses that method to delay the shutdown of a service.
        """
        feature = self.feature
        participant = self.plain_instance.participant
        key = feature.name().encode()
        warnings: list[str] = []
        registration = Registration(
            participant.client, key, value=b"", ttl=_TTL, monitor=None, report=warnings.append
        )
        self.group.begin_step("the removal of an entry")
        async with registration.hold():  # writes the entry, and tries once to remove it at the exit
            pass
        warnings.clear()  # only those of ``wait_removed`` matter

        self.group.start(self._go_offline, participant)
        await feature.clock.sleep(0.001)  # lets that task begin
        has_existed = await registration.wait_removed()
        feature.check(has_existed, "an entry that was written has never existed")
        is_removal_confirmed = not warnings
        if is_removal_confirmed:
            feature.check_equal("the entry after its removal", await feature.db.get(key), None)

    async def _go_offline(self, participant: Participant) -> None:
        """Cut a client off: for an instant, for a part of the TTL, or for longer than the TTL."""
        with participant.proxy.offline():
            await self.feature.clock.sleep(self.rng.choice((0.0, 1.2, _TTL + 0.1)))
