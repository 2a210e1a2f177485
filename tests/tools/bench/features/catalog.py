"""The features that are measured, and their inputs.

A *load* is a function with the name of a feature, in the module of an interface. It gets that interface's
client, a size and a ``Stopwatch``, and checks its result. An interface without the function has no row.
"""

from __future__ import annotations

from typing import Final, NamedTuple

#: The number of calls or changes in a load whose size is not that number.
REPEATS: Final = 20
VALUE: Final = b"v" * 100
#: The keys that fill the database. No load changes them.
STORED: Final = b"stored/"
#: The keys that ``views`` follows.
VIEWED: Final = b"viewed/"


class Feature(NamedTuple):
    title: str  # ``{}`` stands for the size
    small: int
    large: int


_DATABASE: Final = (1000, 100_000)
#: In the order of the measurement. Snapshots come first, while both servers have the same data.
FEATURES: Final = {
    "save": Feature("Save a snapshot of {} keys", *_DATABASE),
    "status": Feature("Verify a snapshot of {} keys", *_DATABASE),
    "restore": Feature("Restore a snapshot of {} keys", *_DATABASE),
    "first_start": Feature("Start after a restore of {} keys", *_DATABASE),
    "later_start": Feature("Start again with {} keys", *_DATABASE),
    "listing": Feature("List {} keys", *_DATABASE),
    "json_listing": Feature("List {} keys as JSON", *_DATABASE),
    "pages": Feature("List {} keys in pages", *_DATABASE),
    "watch": Feature("Watch {} past events", *_DATABASE),
    "health": Feature("Report the health, with {} keys", *_DATABASE),
    "connect": Feature("Connect and get, {} clients", 2, 20),
    "get": Feature("Get {} bytes", 100, 100_000),
    "put": Feature("Put {} bytes", 100, 100_000),
    "concurrent_gets": Feature("Get with {} callers", 8, 64),
    "txn": Feature("Put {} keys in a `txn`", 2, 128),
    "transaction": Feature("Update {} keys in a `transaction`", 2, 50),
    "views": Feature("Follow a view of {} keys", 100, 10_000),
    "lease": Feature("Hold {} leases in turn", 2, 20),
    "lock": Feature("Hold {} locks in turn", 2, 20),
    "semaphore": Feature("Hold {} semaphores in turn", 2, 20),
    "election": Feature("Win {} elections in turn", 2, 20),
    "barrier": Feature("Pass {} barriers in turn", 2, 20),
    "registry": Feature("Register {} instances in turn", 2, 20),
    "queue": Feature("Put and take {} items of a queue", 10, 100),
    "spread": Feature("Start {} tasks with `spread`", 10, 200),
    "serve": Feature("Serve {} keys in turn", 2, 20),
    "call": Feature("Call a method with {} bytes", 100, 1_000_000),
    "stream": Feature("Stream {} items", 100, 100_000),
    "command": Feature("Write {} rows in a command", 2, 500),
    "query": Feature("Read {} rows in a query", 2, 1000),
    "subscribe": Feature("Subscribe to {} past events", 100, 5000),
    "mirror_load": Feature("Load a mirror of {} rows", *_DATABASE),
    "mirror_lookup": Feature("Look up 1,000 of {} rows in a mirror", *_DATABASE),
    "mirror_change": Feature("Follow a mirror of {} rows", *_DATABASE),
    "export": Feature("Export {} rows", *_DATABASE),
    "import_": Feature("Import {} rows", *_DATABASE),
    "jobs": Feature("Add and run {} jobs", 10, 1000),
    "retry_jobs": Feature("Retry {} jobs", 100, 5000),
}


def key_of(prefix: bytes, number: int) -> bytes:
    return prefix + b"%07d" % number
