"""An index from keys to the watchers whose ranges contain them.

A single key takes one dict lookup. Other ranges are kept in an interval tree: an AVL tree ordered by range,
in which each node also stores the greatest end in its subtree (Cormen et al., Introduction to Algorithms,
"Interval trees"). A lookup takes logarithmic time per matching range. The watchers of one range are returned
in insertion order.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, Generic, TypeAlias, TypeVar

import msgspec

W = TypeVar("W", bound=Hashable)

#: A start and an exclusive end. Keys are prefixed with ``_KEY``, so that all sort before ``_UNBOUNDED``.
_Interval: TypeAlias = tuple[bytes, bytes]
_KEY: Final = b"\0"
_UNBOUNDED: Final = b"\1"


class WatchIndex(Generic[W]):
    """Watchers by range. Ranges are (start, end): end None is unbounded, ``start + b"\\0"`` one key."""

    __slots__ = ("_tree", "_watchers")

    def __init__(self) -> None:
        self._watchers: dict[_Interval, dict[W, None]] = {}
        self._tree: _Subtree | None = None  # the intervals that are not single keys

    def add(self, start: bytes, end: bytes | None, watcher: W) -> None:
        """Add a watcher for [start, end). A watcher may be added only once per range."""
        interval = _interval(start, end)
        is_single_key = end == start + b"\0"
        if interval not in self._watchers and not is_single_key:
            self._tree = _insert(self._tree, interval)
        self._watchers.setdefault(interval, {})[watcher] = None

    def remove(self, start: bytes, end: bytes | None, watcher: W) -> None:
        """Remove a watcher from a range. Do nothing if it is not registered for that range."""
        interval = _interval(start, end)
        watchers = self._watchers.get(interval, {})
        if watcher in watchers:
            del watchers[watcher]
            if not watchers:
                del self._watchers[interval]
                self._tree = _delete(self._tree, interval)

    def matching(self, key: bytes) -> list[W]:
        """Return the watchers whose range contains ``key``."""
        point = _KEY + key
        watchers = list(self._watchers.get((point, point + b"\0"), ()))  # of this single key
        subtrees = [self._tree]
        for node in subtrees:  # breadth first: the list grows during the loop
            if node is not None and point < node.max_end:
                subtrees.append(node.left)
                start, end = node.interval
                if start <= point:
                    subtrees.append(node.right)
                    if point < end:
                        watchers += self._watchers[node.interval]
        return watchers

    def __bool__(self) -> bool:
        return bool(self._watchers)


def _interval(start: bytes, end: bytes | None) -> _Interval:
    upper = _UNBOUNDED if end is None else _KEY + end
    return _KEY + start, upper


class _Subtree(msgspec.Struct, frozen=True, gc=False):
    """An immutable subtree. The heights of ``left`` and ``right`` differ by at most one."""

    left: _Subtree | None
    interval: _Interval
    right: _Subtree | None
    height: int
    max_end: bytes


def _height(node: _Subtree | None) -> int:
    return node.height if node else 0


def _node(left: _Subtree | None, interval: _Interval, right: _Subtree | None) -> _Subtree:
    """Build a node, and compute its height and greatest end from its children."""
    height = 0
    _, max_end = interval
    for child in (left, right):
        if child is not None:
            if child.height > height:
                height = child.height
            if child.max_end > max_end:
                max_end = child.max_end
    return _Subtree(left, interval, right, height + 1, max_end)


def _balanced(left: _Subtree | None, interval: _Interval, right: _Subtree | None) -> _Subtree:
    """Join subtrees whose heights differ by at most two, with a single or double rotation if needed."""
    # ``inner`` is the grandchild on the higher side that is nearer to the middle. If it is higher than its
    # sibling, it becomes the root (a double rotation). Otherwise its parent does (a single rotation).
    if left and left.height > _height(right) + 1:
        inner = left.right
        if inner and inner.height > _height(left.left):
            lower = _node(left.left, left.interval, inner.left)
            upper = _node(inner.right, interval, right)
            return _node(lower, inner.interval, upper)
        return _node(left.left, left.interval, _node(inner, interval, right))
    if right and right.height > _height(left) + 1:
        inner = right.left
        if inner and inner.height > _height(right.right):
            lower = _node(left, interval, inner.left)
            upper = _node(inner.right, right.interval, right.right)
            return _node(lower, inner.interval, upper)
        return _node(_node(left, interval, inner), right.interval, right.right)
    return _node(left, interval, right)


def _insert(node: _Subtree | None, interval: _Interval) -> _Subtree:
    """Return the tree with ``interval``, which must not be in it yet."""
    if node is None:
        return _node(None, interval, None)
    if interval < node.interval:
        return _balanced(_insert(node.left, interval), node.interval, node.right)
    return _balanced(node.left, node.interval, _insert(node.right, interval))


def _delete(node: _Subtree | None, interval: _Interval) -> _Subtree | None:
    """Return the tree without ``interval``, which need not be in it."""
    if node is None:
        return None
    if interval < node.interval:
        return _balanced(_delete(node.left, interval), node.interval, node.right)
    if interval > node.interval:
        return _balanced(node.left, node.interval, _delete(node.right, interval))
    if node.right is None:
        return node.left
    # Replace the node's interval with the next greater one, which is the leftmost of its right subtree.
    successor = node.right
    while successor.left:
        successor = successor.left
    return _balanced(node.left, successor.interval, _delete(node.right, successor.interval))
