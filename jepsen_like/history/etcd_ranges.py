"""Verify range responses against etcd's semantics: filters, order, limit and returned fields.

Keys with equal sort values may come in any order, because etcd's sort is not stable.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from .format import Kv, Request, Response, View
from .timeline import shown

__all__ = ["Store", "Version", "check_get", "compare_kvs", "format_version", "in_range", "matching"]

Version: TypeAlias = tuple[str, int, int, int, int]  # value, create_revision, mod_revision, version, lease
Store: TypeAlias = dict[str, Version]

_ALL: Final = View()
_TARGETS: Final = {"value": 0, "create": 1, "mod": 2, "version": 3}


def in_range(key: str, start: str, range_end: str) -> bool:
    """Return whether a key is in an etcd range: one key if the end is "", unbounded if NUL, else
    half-open.
    """
    if not range_end:
        return key == start
    return key >= start and (range_end == "\0" or key < range_end)


def matching(store: Store, key: str, range_end: str) -> list[str]:
    """Return the store's keys in a range, sorted."""
    if not range_end:
        return [key] if key in store else []
    if range_end == "\0":
        return sorted(candidate for candidate in store if candidate >= key)
    return sorted(candidate for candidate in store if key <= candidate < range_end)


def check_get(store: Store, request: Request, response: Response) -> str:
    """Return how a get's response differs from the store, or "" if it matches."""
    keys = matching(store, request.key, request.range_end)
    if 0 <= response.count != len(keys):
        return f"it returned count {response.count}, expected {len(keys)}"
    view = request.view
    if view is None:
        return (
            ("it returned more=true, expected false")
            if response.more
            else compare_kvs(store, keys, response.kvs)
        )
    chosen = _selected(store, keys, view)
    more = 0 < view.limit < len(chosen)
    if response.more is not more:
        return f"it wrongly reported that there are {'' if response.more else 'no '}more keys"
    if more:
        del chosen[view.limit :]
    if view.target not in _TARGETS:
        return compare_kvs(store, chosen, response.kvs, keys_only=view.keys_only)
    return _compare_sorted(store, chosen, response.kvs, view)


def _selected(store: Store, keys: list[str], view: View) -> list[str]:
    """Return the keys of the response in order, before the limit is applied."""
    if view.count_only:
        return []
    bounds = (view.min_mod, view.max_mod, view.min_create, view.max_create)
    if any(bounds):
        keys = [key for key in keys if _within(store[key], view)]
    elif view.limit and not view.order:  # etcd applies the limit first and then sorts the remainder
        keys = keys[: view.limit + 1]
    if view.target in _TARGETS:
        field = _TARGETS[view.target]
        return sorted(keys, key=lambda key: store[key][field], reverse=view.order == "descend")
    return keys[::-1] if view.order == "descend" else keys


def _within(version: Version, view: View) -> bool:
    _, create, mod, _, _ = version
    return (
        view.min_mod <= mod
        and (not view.max_mod or mod <= view.max_mod)
        and view.min_create <= create
        and (not view.max_create or create <= view.max_create)
    )


def _compare_sorted(store: Store, keys: list[str], kvs: tuple[Kv, ...], view: View) -> str:
    """Compare sorted results, allowing any order among ties, including ties cut off by the limit."""
    if len(kvs) != len(keys):
        return f"it returned {len(kvs)} keys, expected {len(keys)}"
    field = _TARGETS[view.target]
    seen = set[str]()
    for wanted, kv in zip(keys, kvs, strict=True):
        version = store.get(kv.key)
        if version is None or kv.key in seen or version[field] != store[wanted][field]:
            return f"sorted by {view.target}, it returned {kv.key!r}, expected {wanted!r} or a tie"
        seen.add(kv.key)
        if mismatch := _compare(kv, version, keys_only=view.keys_only):
            return mismatch
    return ""


def compare_kvs(store: Store, keys: list[str], kvs: tuple[Kv, ...], *, keys_only: bool = False) -> str:
    """Return how ``kvs`` differs from these keys of the store in this order, or ""."""
    for key, kv in zip(keys, kvs, strict=False):
        if kv.key != key:
            return f"it returned {kv.key!r}, expected {key!r}"
        if mismatch := _compare(kv, store[key], keys_only=keys_only):
            return mismatch
    if len(kvs) > len(keys):
        extra = kvs[len(keys)]
        return f"it returned unexpected key {extra.key!r} as {_format_kv(extra)}"
    if len(kvs) < len(keys):
        return f"it omitted {keys[len(kvs)]!r}, expected {format_version(store[keys[len(kvs)]])}"
    return ""


def _compare(kv: Kv, version: Version, *, keys_only: bool) -> str:
    value, create, mod, number, lease = version
    if keys_only:
        value = ""
        lease = lease if kv.lease else 0  # etcd 3.7 omits it
    if (kv.mod_revision, kv.value, kv.version, kv.create_revision, kv.lease) == (
        mod, value, number, create, lease,
    ):  # fmt: skip
        return ""
    wanted = format_version((value, create, mod, number, lease))
    return f"it returned {kv.key!r} as {_format_kv(kv)}, expected {wanted}"


def format_version(version: Version | None) -> str:
    """Format a key's state for a message."""
    if version is None:
        return "no such key"
    value, create, mod, number, lease = version
    held = f", lease {lease}" if lease else ""
    return f"{shown(value)} (create {create}, mod {mod}, version {number}{held})"


def _format_kv(kv: Kv) -> str:
    return format_version((kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease))
