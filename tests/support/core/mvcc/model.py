"""A naive model of etcd's key-value requests, and random requests for it."""

from __future__ import annotations

import random
from operator import attrgetter
from typing import Any

from tercet.core import rpc_errors
from tercet.core.mvcc.store import Store
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.kv_pb2 import KeyValue

from .stores import KEYS, LEASES, VALUES

_SORT_FIELDS = ["key", "version", "create_revision", "mod_revision", "value"]
_COMPARE_FIELDS = ["version", "create_revision", "mod_revision", "value", "lease"]


class Model:
    """Executes one request on a copy of a store's records. ``written`` lists the changes of the request."""

    def __init__(self, store: Store) -> None:
        self._records = [KeyValue.FromString(store.data_of(record)) for record in store.records()]
        self._base = store.revision
        self._compacted = store.compacted
        self.written: list[KeyValue] = []

    def _select(self, key: bytes, end: bytes = b"", revision: int = 0) -> list[KeyValue]:
        visible = [kv for kv in self._records + self.written if revision <= 0 or kv.mod_revision <= revision]
        newest = {kv.key: kv for kv in visible}
        live = [kv for _, kv in sorted(newest.items()) if kv.version]
        if not end:
            return [kv for kv in live if kv.key == key]
        return [kv for kv in live if key <= kv.key and (end == b"\0" or kv.key < end)]

    def range(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        if request.revision > self._base:
            raise rpc_errors.FUTURE_REVISION.fresh()
        if 0 < request.revision < self._compacted:
            raise rpc_errors.COMPACTED.fresh()
        kvs = self._select(request.key, request.range_end, request.revision)
        count = len(kvs)
        if request.count_only:
            return rpc.RangeResponse(count=count)
        limit = request.limit if request.limit > 0 else count
        has_bounds = any(field.name.startswith(("min_", "max_")) for field, _ in request.ListFields())
        if not request.sort_order and not has_bounds:
            kvs = kvs[: limit + 1]
        kvs = [
            kv
            for kv in kvs
            if request.min_mod_revision <= kv.mod_revision <= (request.max_mod_revision or 2**63)
            and request.min_create_revision <= kv.create_revision <= (request.max_create_revision or 2**63)
        ]
        kvs.sort(
            key=attrgetter(_SORT_FIELDS[request.sort_target]), reverse=request.sort_order == request.DESCEND
        )
        response = rpc.RangeResponse(kvs=kvs[:limit], more=len(kvs) > limit, count=count)
        if request.keys_only:
            for kv in response.kvs:
                kv.value = b""
        return response

    def put(self, request: rpc.PutRequest) -> rpc.PutResponse:
        if request.lease not in [0, *LEASES]:
            raise rpc_errors.LEASE_NOT_FOUND.fresh()
        existed = self._select(request.key, revision=self._base)
        [old] = self._select(request.key) or [KeyValue(create_revision=self._base + 1)]
        if (request.ignore_value or request.ignore_lease) and not (existed and old.version):
            raise rpc_errors.KEY_NOT_FOUND.fresh()
        new = KeyValue(
            key=request.key,
            create_revision=old.create_revision,
            mod_revision=self._base + 1,
            version=old.version + 1,
            value=old.value if request.ignore_value else request.value,
            lease=old.lease if request.ignore_lease else request.lease,
        )
        self.written.append(new)
        return rpc.PutResponse(prev_kv=old if request.prev_kv and old.version else None)

    def delete_range(self, request: rpc.DeleteRangeRequest) -> rpc.DeleteRangeResponse:
        kvs = self._select(request.key, request.range_end)
        self.written += [KeyValue(key=kv.key, mod_revision=self._base + 1) for kv in kvs]
        return rpc.DeleteRangeResponse(deleted=len(kvs), prev_kvs=kvs if request.prev_kv else [])

    def holds(self, compare: rpc.Compare) -> bool:
        kvs = self._select(compare.key, compare.range_end, self._base)
        if not kvs and compare.target == compare.VALUE:
            return False
        field_of = attrgetter(_COMPARE_FIELDS[compare.target])
        expected = field_of(compare)
        return all(
            [actual == expected, actual > expected, actual < expected, actual != expected][compare.result]
            for actual in map(field_of, kvs or [KeyValue()])
        )

    def txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        response = rpc.TxnResponse(succeeded=all(map(self.holds, request.compare)))
        for operation in request.success if response.succeeded else request.failure:
            [(field, inner)] = operation.ListFields()
            kind = field.name.removeprefix("request_")
            result = getattr(self, kind)(inner)
            result.header.SetInParent()
            if kind != "txn":
                result.header.revision = self._base + 1 if self.written else self._base
            response.responses.add(**{f"response_{kind}": result})
        return response


def _random_span(rng: random.Random) -> dict[str, Any]:
    return {
        "key": min(rng.choices(KEYS, k=2)),
        "range_end": rng.choice([b"", b"\0", b"\0", b"e", rng.choice(KEYS)]),
    }


def random_range(rng: random.Random, store: Store) -> rpc.RangeRequest:
    fields = _random_span(rng)
    for bound in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
        if rng.random() < 0.1:
            fields[bound] = rng.randint(2, store.revision)
    fields["sort_order"] = rng.choice([0, 0, 1, 2])
    fields["sort_target"] = rng.choice([0, 0, 0, 1, 2, 3, 4, 4])
    return rpc.RangeRequest(
        revision=rng.choice([0, rng.randint(max(1, store.compacted), store.revision)]),
        limit=rng.choice([0, 0, -1, 1, 1, 2, 3, 4, 2**63 - 1]),
        keys_only=rng.random() < 0.2,
        count_only=rng.random() < 0.15,
        **fields,
    )


def random_put(rng: random.Random) -> rpc.PutRequest:
    request = rpc.PutRequest(key=rng.choice(KEYS), prev_kv=rng.random() < 0.5)
    request.ignore_value = rng.random() < 0.15
    request.ignore_lease = rng.random() < 0.15
    if not request.ignore_value:
        request.value = rng.choice(VALUES)
    if not request.ignore_lease:
        request.lease = rng.choice([0, *LEASES])
    return request


def random_delete(rng: random.Random) -> rpc.DeleteRangeRequest:
    return rpc.DeleteRangeRequest(prev_kv=rng.random() < 0.5, **_random_span(rng))


def random_compare(rng: random.Random, store: Store) -> rpc.Compare:
    fields = _random_span(rng)
    fields["result"] = rng.randrange(4)
    fields["target"] = rng.randrange(5)
    field = _COMPARE_FIELDS[fields["target"]]
    numbers = [0, 0, 1, 2, *LEASES, rng.randint(2, store.revision)]
    fields[field] = rng.choice(VALUES) if field == "value" else rng.choice(numbers)
    return rpc.Compare(**fields)


def random_txn(rng: random.Random, store: Store, operations: int = 6) -> rpc.TxnRequest:
    request = rpc.TxnRequest(compare=[random_compare(rng, store) for _ in range(rng.randrange(3))])
    for branch in (request.success, request.failure):
        for kind in rng.choices(["put", "range", "delete", "txn"], [4, 4, 1, 1], k=operations):
            if kind == "put":
                branch.add(request_put=random_put(rng))
            elif kind == "range":
                branch.add(request_range=random_range(rng, store))
            elif kind == "delete":
                branch.add(request_delete_range=random_delete(rng))
            else:
                branch.add(request_txn=random_txn(rng, store, operations // 3))
    return request
