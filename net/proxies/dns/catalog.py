"""An in-memory copy of each data center's registry, maintained by list and watch as in a Kubernetes informer.

A watch applies changes as they happen. A linearizable listing every ``RESYNC_SECONDS`` proves that the copy
is current, which a silent watch cannot, and recovers from compactions and restores.

Invariant: the copy holds only entries that the cluster has committed. An error never removes one, so the last
known state stays available while the cluster has no quorum.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from tercet.core.errors import TercetError

from ...client.client import Client
from ...world import World
from .instance import Instance, parse_instance

RESYNC_SECONDS: Final = 5.0  # Fixed: the next watch continues from the next listing.
RETRY_SECONDS: Final = 0.5


class Unavailable(Exception):
    """The instances are unknown: the registry has not been read yet, or a remote copy is too old."""


class Catalog:
    """The instances under ``prefix`` in the data center ``name``. ``follow`` keeps them up to date."""

    def __init__(self, world: World, name: str, prefix: str) -> None:
        """Create an empty copy, which must not be served until it is ``loaded``."""
        self.name = name
        self.loaded = False  # the registry has been read at least once
        self.malformed: set[bytes] = set()  # the keys that are skipped
        self._world = world
        self._prefix = prefix.encode()
        self._values: dict[bytes, bytes] = {}  # of all keys, including the malformed ones
        self._services: dict[str, dict[bytes, Instance]] = {}
        self._cached_instances: dict[str, tuple[Instance, ...]] = {}  # by service
        self._listed_at = world.clock.monotonic()
        self._is_in_outage = False

    @property
    def age(self) -> float:
        """Seconds since the copy was last known to be current; before the first listing, since the start."""
        return self._world.clock.monotonic() - self._listed_at

    def services(self) -> list[str]:
        """Return the sorted names of the services that have instances."""
        return sorted(self._services)

    def instances(self, service: str, tag: str = "") -> Sequence[Instance]:
        """Return the instances of a service with a tag ("": any), one per address and sorted by it."""
        if service not in self._services:
            return ()
        if service not in self._cached_instances:
            self._cached_instances[service] = _one_per_address(self._services[service])
        instances = self._cached_instances[service]
        return [instance for instance in instances if tag in instance.tags] if tag else instances

    def replace(self, values: Mapping[bytes, bytes], listed_at: float) -> None:
        """Replace all entries with a listing that was current at the monotonic time ``listed_at``."""
        deleted = [key for key in self._values if key not in values]
        for key in [*values, *deleted]:
            self._apply(key, values.get(key))
        self._listed_at = listed_at
        self.loaded = True

    async def follow(self, connect: Callable[[], Client]) -> None:
        """Follow the cluster until cancelled. Errors are logged once per outage and retried."""
        while True:
            try:
                async with connect() as db:  # fails only if the login does
                    await self._follow_with(db)
            except TercetError as error:
                await self._log_and_back_off(error)

    async def _follow_with(self, db: Client) -> None:
        """List and watch forever. The client is kept after an error: it remembers which member has failed."""
        while True:
            try:
                await self._list_and_watch(db)
            except TercetError as error:
                await self._log_and_back_off(error)

    async def _list_and_watch(self, db: Client) -> None:
        """Replace the copy with a listing, and apply the changes after it for ``RESYNC_SECONDS``."""
        clock = self._world.clock
        started = clock.monotonic()
        values: dict[bytes, bytes] = {}
        revision = 0
        async for page in db.pages(prefix=self._prefix):  # on a narrow link, one request would time out
            values.update(page.as_dict())
            revision = page.revision
        if self._is_in_outage or not self.loaded:
            self._world.probe.log("info", "read the registry", datacenter=self.name, entries=len(values))
        self._is_in_outage = False
        # The listing is known to be current only as of its start.
        self.replace(values, started)
        with clock.timeout(RESYNC_SECONDS):
            async with db.watch(prefix=self._prefix, since=revision) as changes:
                async for event in changes:
                    self._apply(event.key, event.value)

    async def _log_and_back_off(self, error: TercetError) -> None:
        """Wait before the next attempt, and log the first error of an outage."""
        if not self._is_in_outage:
            self._is_in_outage = True
            serving = "the last known state" if self.loaded else "SERVFAIL"
            message = f"cannot read the registry; serving {serving} and retrying"
            self._world.probe.log("warn", message, datacenter=self.name, error=str(error))
        await self._world.clock.sleep(RETRY_SECONDS)

    def _apply(self, key: bytes, value: bytes | None) -> None:
        """Set an entry, or delete it if ``value`` is None. Warn when an entry becomes malformed."""
        if self._values.get(key) == value:
            return
        name = key[len(self._prefix) :].decode(errors="replace")  # SERVICE/HOST:PORT
        service = name.partition("/")[0].lower()
        self._cached_instances.pop(service, None)
        entries = self._services.setdefault(service, {})
        entries.pop(key, None)
        was_malformed = key in self.malformed
        self.malformed.discard(key)
        if value is None:
            del self._values[key]
        else:
            self._values[key] = value
            try:
                entries[key] = parse_instance(name, value)
            except ValueError as problem:
                self.malformed.add(key)
                if not was_malformed:
                    self._warn_malformed(name, problem)
        if not entries:
            del self._services[service]

    def _warn_malformed(self, name: str, problem: ValueError) -> None:
        # Any client can write these keys, so limit the length of the line.
        fields = {"datacenter": self.name, "entry": name[:200], "error": str(problem)[:300]}
        self._world.probe.log("warn", "skipped a malformed registry entry", **fields)


def _one_per_address(instances_by_key: Mapping[bytes, Instance]) -> tuple[Instance, ...]:
    """Return one instance for each address, sorted by address.

    Several keys can spell the same address, for example in different letter case. The last key wins.
    """
    by_address = {}
    for _key, instance in sorted(instances_by_key.items()):
        host = instance.ip or instance.host.encode()
        by_address[host, instance.port] = instance
    return tuple(by_address[address] for address in sorted(by_address))


class DataCenters:
    """The catalogs of all data centers, and the failover policy.

    Args:
        catalogs: By name. The first one is local and is served at any age.
        failover: The data centers to try, in order, for a service without local instances.
        max_stale: Seconds after which the copy of another data center is no longer used.
    """

    def __init__(self, catalogs: Mapping[str, Catalog], failover: Sequence[str], max_stale: float) -> None:
        self.catalogs = catalogs
        self.local = next(iter(catalogs.values()))
        self._failover = [catalogs[name] for name in failover]
        self._max_stale = max_stale

    def catalog(self, name: str = "") -> Catalog:
        """Return the catalog of a known data center ("": the local one). Raises ``Unavailable``."""
        catalog = self.catalogs[name] if name else self.local
        if not catalog.loaded:
            raise Unavailable(f"the registry of {catalog.name} has not been read yet")
        if catalog is not self.local and catalog.age > self._max_stale:
            raise Unavailable(f"the registry of {catalog.name} was last read {catalog.age:.0f} s ago")
        return catalog

    def has_tag_below(self, service: str, suffix: str, datacenter: str) -> bool:
        """Return whether ``lookup`` can find a tag such as ``v1.2`` whose last labels are ``suffix``."""
        catalogs = [self.catalog(datacenter)]
        if not datacenter:
            catalogs += self._fresh_failover_catalogs()
        tags = (
            tag for catalog in catalogs for instance in catalog.instances(service) for tag in instance.tags
        )
        return any(tag.endswith(f".{suffix}") for tag in tags)

    def _fresh_failover_catalogs(self) -> list[Catalog]:
        return [catalog for catalog in self._failover if catalog.age <= self._max_stale]

    def lookup(self, service: str, tag: str, datacenter: str) -> Sequence[Instance]:
        """Return the instances in ``datacenter``, or if that is "", in the first data center that has any.

        Instances of different data centers are never mixed, because HAProxy ignores SRV priorities.

        Raises:
            Unavailable: No instance was found, and a catalog that the result depends on is not usable.
        """
        instances = self.catalog(datacenter).instances(service, tag)
        if instances or datacenter:
            return instances
        candidates = self._fresh_failover_catalogs()
        for catalog in candidates:
            if instances := catalog.instances(service, tag):
                return instances
        if not all(catalog.loaded for catalog in candidates):
            raise Unavailable("the registry of a failover data center has not been read yet")
        return ()
