"""etcd's keys as a plain model: what a request does to them, and whether its recorded answer is right, whole.

Written from the rules of etcd's API, with nothing of the product in it. The store is a dict from key to
``Version``; what a request does comes back as values (key and its new version, None for a deletion), so that
whoever replays a history can take it back. How ranges are shown is in ``etcd_ranges``.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import eq, gt, lt, ne
from typing import Any, Final, TypeAlias

from ..history.format import Comparison, Operation, Request, Response, Txn
from .etcd_ranges import Store, Version, check_get, compare_kvs, matching

__all__ = ["Effects", "execute", "request_of"]

Effects: TypeAlias = list[tuple[str, Version | None]]
#: The store as it was at a past revision.
Past: TypeAlias = Callable[[int], Store]

_NOTHING: Final[Version] = ("", 0, 0, 0, 0)
_TARGETS: Final = {"value": 0, "create": 1, "mod": 2, "version": 3, "lease": 4}
_RELATIONS: Final[dict[str, Callable[[Any, Any], bool]]] = {"=": eq, "!=": ne, "<": lt, ">": gt}


def request_of(operation: Operation) -> Request:
    """What an operation asks of the keys.

    Raises:
        ValueError: a put, get, delete or txn it is not, or one without its transaction.
    """
    f = operation.f
    if f not in ("put", "get", "delete", "txn"):
        raise ValueError(f"an etcd store has no operation {f!r}")
    txn = operation.value if isinstance(operation.value, Txn) else None
    if f == "txn" and txn is None:
        raise ValueError(f"a txn needs a transaction, got {operation.value!r}")
    return Request(
        f,
        operation.key,
        "" if operation.value is None or txn is not None else str(operation.value),
        operation.range_end,
        operation.prev_kv,
        operation.lease,
        operation.keep,
        operation.view,
        operation.at,
        txn,
    )


def execute(operation: Operation, store: Store, before: int, past: Past | None = None) -> tuple[Effects, str]:
    """Run an operation in the store as it is at revision ``before``; what it writes makes the next one.

    Args:
        past: for reads of the past inside a transaction; None: they are not compared.

    Returns:
        Its effects and, in words, how the recorded answer differs: "" when it agrees, or when there is none
        because the outcome is unknown.
    """
    if operation.f == "revoke":
        return [(key, None) for key in sorted(store) if store[key][4] == operation.lease], ""
    answer = operation.result if isinstance(operation.result, Response) else None
    run = _Run(store, before, past)
    mismatch = run.step(request_of(operation), answer, inner=False)
    return run.effects, mismatch


class _Run:
    """One request under way: its steps see what those before them wrote."""

    __slots__ = ("before", "effects", "past", "store")

    def __init__(self, store: Store, before: int, past: Past | None) -> None:
        self.store, self.before, self.past = store, before, past
        self.effects: Effects = []

    def step(self, request: Request, answer: Response | None, *, inner: bool) -> str:
        """Do one step; how its answer differs."""
        f = request.f
        if f == "txn":
            assert request.txn is not None
            return self._branch(request.txn, answer, self.store)
        if f == "get":
            mismatch = self._get(request, answer, inner=inner)
        elif f == "put":
            mismatch = self._put(request, answer, inner=inner)
        else:
            mismatch = self._delete(request, answer, inner=inner)
        if not mismatch and inner and answer is not None and answer.revision:
            revision = self.before + bool(self.effects)
            if answer.revision != revision:
                return f"its {f} tells revision {answer.revision}, it should be {revision}"
        return mismatch

    def _get(self, request: Request, answer: Response | None, *, inner: bool) -> str:
        if answer is None:
            return ""
        store = self.store
        if inner and request.at:
            if self.past is None:
                return ""
            store = self.past(request.at)
        return check_get(store, request, answer)

    def _put(self, request: Request, answer: Response | None, *, inner: bool) -> str:
        key, old = request.key, self.store.get(request.key)
        mismatch = ""
        if answer is not None:
            wanted = [key] if request.prev_kv and old is not None else []
            mismatch = compare_kvs(self.store, wanted, answer.kvs)
        kept = old or _NOTHING
        value = kept[0] if request.keep in ("value", "both") else request.value
        lease = kept[4] if request.keep in ("lease", "both") else request.lease
        revision = self.before + 1
        created = revision if old is None else old[1]
        self._write([(key, (value, created, revision, kept[3] + 1, lease))], inner=inner)
        return mismatch

    def _delete(self, request: Request, answer: Response | None, *, inner: bool) -> str:
        keys = matching(self.store, request.key, request.range_end)
        mismatch = ""
        if answer is not None:
            if answer.count >= 0 and answer.count != len(keys):
                mismatch = f"it deleted {answer.count} keys, it should delete {len(keys)}"
            else:
                mismatch = compare_kvs(self.store, keys if request.prev_kv else [], answer.kvs)
        self._write([(key, None) for key in keys], inner=inner)
        return mismatch

    def _write(self, effects: Effects, *, inner: bool) -> None:
        if inner and effects:  # there may be steps that see it
            if not self.effects:
                self.store = dict(self.store)
            for key, version in effects:
                if version is None:
                    del self.store[key]
                else:
                    self.store[key] = version
        self.effects += effects

    def _branch(self, txn: Txn, answer: Response | None, judged: Store) -> str:
        """Comparisons, those of nested transactions too, see the store before anything was written."""
        holds = all(_holds(comparison, judged) for comparison in txn.compare)
        if answer is not None and answer.succeeded is not holds:
            does = "hold" if holds else "do not hold"
            return f"its comparisons {does}, it answered succeeded={answer.succeeded}"
        steps = txn.then if holds else txn.otherwise
        answers: tuple[Response | None, ...] = (None,) * len(steps) if answer is None else answer.answers
        if len(answers) != len(steps):
            return f"it has {len(answers)} answers to {len(steps)} steps"
        for step, part in zip(steps, answers, strict=True):
            if step.txn is not None:
                mismatch = self._branch(step.txn, part, judged)
            else:
                mismatch = self.step(step, part, inner=True)
            if mismatch:
                return mismatch
        return ""


def _holds(comparison: Comparison, store: Store) -> bool:
    """A missing key has revisions, version and lease 0, and no value that any comparison could hold for."""
    relation = _RELATIONS.get(comparison.relation)
    if relation is None:
        raise ValueError(f"unknown relation {comparison.relation!r}: need one of {' '.join(_RELATIONS)}")
    place, wanted = _TARGETS[comparison.target], comparison.operand
    found = [store[key] for key in matching(store, comparison.key, comparison.range_end)]
    if not found:
        return comparison.target != "value" and relation(_NOTHING[place], wanted)
    return all(relation(version[place], wanted) for version in found)
