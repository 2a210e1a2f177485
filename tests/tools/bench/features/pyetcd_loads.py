"""The loads of etcd-sdk-python, the peer of Tercet's blocking client."""

from __future__ import annotations

import os
from itertools import islice

import pyetcd

from .catalog import REPEATS, STORED, VALUE, VIEWED, key_of
from .stopwatch import Stopwatch


def open_client() -> pyetcd.Etcd3Client:
    host, _, port = os.environ["BENCHMARK_ENDPOINT"].partition(":")
    # Otherwise, gRPC would give a new client the connection of the previous one.
    options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    return pyetcd.client(host, int(port), grpc_options=options)


def listing(db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    with measured:
        assert sum(value == VALUE for value, _ in db.get_prefix(STORED)) == size


def watch(db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    with measured:
        events, cancel = db.watch_prefix(STORED, start_revision=1)
        keys = [event.key for event in islice(events, size)]
        cancel()
    assert keys == [key_of(STORED, number) for number in range(size)]


def connect(_db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            with open_client() as db:
                assert db.get(key_of(STORED, 0))[0] == VALUE


def get(db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            assert len(db.get(b"value")[0]) == size


def put(db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            db.put(b"written", b"v" * size)


def txn(db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            puts = [db.transactions.put(key_of(b"txn/", each), VALUE) for each in range(size)]
            assert db.transaction([], puts, [])[0]


def views(db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    """Follow the keys as a user of this library would: with a watch and a dictionary."""
    view = {row.key: value for value, row in db.get_prefix(VIEWED)}
    events, cancel = db.watch_prefix(VIEWED)
    with measured:
        for number in range(REPEATS):
            key = key_of(VIEWED, number)
            value = os.urandom(100)
            db.put(key, value)
            event = next(events)
            view[event.key] = event.value
            assert (len(view), view[key]) == (size, value)
    cancel()


def lease(db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            db.lease(5).revoke()


def lock(db: pyetcd.Etcd3Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            with db.lock("lock", ttl=5):
                pass
