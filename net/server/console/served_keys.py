"""The console's listing of the keys of ``db.serve``: one page of them, and totals that cover all."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable
from functools import cache
from typing import Final, NamedTuple

import msgspec
import trio

from tercet.core.auth.store import AuthStore
from tercet.core.auth.values import READ
from tercet.core.mvcc.incremental import PAGE_KEYS
from tercet.core.mvcc.record import Record
from tercet.core.mvcc.store import Store
from tercet.core.remote.keys import SERVED_PREFIX, Address, address_of, end_of, read_value, service_prefix
from tercet.core.wire.proto.kv_pb2 import KeyValue

KEYS_PER_PAGE: Final = 25
_VALUE_BYTES_MAX: Final = 512  # ``serve`` writes less, but another program may write anything


class KeySelection(NamedTuple):
    """The keys to list. An empty text selects all."""

    service: str
    endpoint: str  # in hexadecimal digits
    key_start: str
    page: int  # from 0

    def matches(self, address: Address) -> bool:
        """Return whether a key is on any page."""
        return (
            self.service in ("", address.service)
            and (not self.endpoint or self.endpoint == f"{address.endpoint:x}")
            and address.key.startswith(self.key_start)
        )


class ServedKey(msgspec.Struct):
    """An instance, with the columns of ``tercetctl served``."""

    service: str
    key: str
    process: str
    endpoint: str  # in hexadecimal digits
    token: str  # in decimal digits


class ServedClass(msgspec.Struct):
    """The totals of a class."""

    name: str
    key_count: int
    process_count: int


class ServingProcess(msgspec.Struct):
    """The totals of an endpoint. A process that serves on several event loops has one for each."""

    endpoint: str
    name: str
    key_count: int


class ServedKeys(msgspec.Struct):
    """The totals ignore the selection."""

    classes: list[ServedClass]
    processes: list[ServingProcess]
    keys: list[ServedKey]  # of the selected page
    match_count: int  # of all pages
    page_size: int


def may_list_class(auth: AuthStore, user: str, service: str) -> bool:
    """Return whether a user may read all rows of a class, as ``tercetctl served CLASS`` requires."""
    prefix = service_prefix(service)
    return not auth.enabled or auth.permits(user, prefix, end_of(prefix), READ)


async def list_served(store: Store, may_list: Callable[[str], bool], selection: KeySelection) -> ServedKeys:
    """Return the keys of the classes whose names pass ``may_list``.

    All are read at one revision, so that a key which moves meanwhile counts once.
    """
    may_list = cache(may_list)
    keys_by_class: defaultdict[str, Counter[int]] = defaultdict(Counter)  # and then by endpoint
    processes: dict[int, ServingProcess] = {}
    keys = []
    match_count = 0
    revision = store.revision
    store.pin(revision)
    try:
        async for record in _scan(store, revision):
            address = address_of(record.key)
            if address is None or not record.lease or not may_list(address.service):
                continue
            process = processes.get(address.endpoint)
            if process is None:
                _, name = read_value(KeyValue.FromString(store.data_of(record)).value[:_VALUE_BYTES_MAX])
                process = processes[address.endpoint] = ServingProcess(f"{address.endpoint:x}", name, 0)
            process.key_count += 1
            keys_by_class[address.service][address.endpoint] += 1
            if selection.matches(address):
                if match_count // KEYS_PER_PAGE == selection.page:
                    token = str(record.create_revision)
                    keys.append(
                        ServedKey(address.service, address.key, process.name, process.endpoint, token)
                    )
                match_count += 1
    finally:
        store.unpin(revision)
    classes = [ServedClass(name, counts.total(), len(counts)) for name, counts in keys_by_class.items()]
    return ServedKeys(classes, list(processes.values()), keys, match_count, KEYS_PER_PAGE)


async def _scan(store: Store, revision: int) -> AsyncIterator[Record]:
    start = SERVED_PREFIX
    while keys := store.keys_from(start, end_of(SERVED_PREFIX), PAGE_KEYS):
        for record in store.of_keys(keys, revision):
            yield record
        start = keys[-1] + b"\0"
        await trio.lowlevel.checkpoint()
