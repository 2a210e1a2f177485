"""The tree of API 2: every node by its path, and what each directory holds.

Paths are clean and begin with a slash; "/" is the root, which is always there. Directories on the way to a
new node are made with it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice, repeat

import msgspec

from .errors import Reason, V2Error
from .timestamps import moment_from_text, moment_text
from .values import Node, seconds_left

__all__ = ["Tree", "is_hidden", "parent_of"]


def parent_of(path: str) -> str:
    """The directory of a node other than the root."""
    return path[: path.rindex("/")] or "/"


def is_hidden(path: str) -> bool:
    """Its name begins with an underscore: only who knows it finds it."""
    return path[path.rindex("/") + 1 :].startswith("_")


class Tree:
    """The nodes. Mutable; only the store changes it. Errors that it raises say no index."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {"/": Node(dir=True)}
        self.children: dict[str, dict[str, None]] = {"/": {}}  # of each directory, oldest first
        self.ends: dict[str, int] = {}  # the expiration of nodes that have one
        #: Paths whose nodes differ since this was last emptied, but for those that were only taken out.
        self.touched: dict[str, None] = {}
        #: The others, as they went together.
        self.gone: list[list[str]] = []

    def find(self, path: str) -> Node:
        """Raises ``V2Error``: KEY_NOT_FOUND with the first part that is missing, or NOT_DIR."""
        node = self.nodes.get(path)
        if node is None:
            raise self._why_missing(path)
        return node

    def _why_missing(self, path: str) -> V2Error:
        at = path.find("/", 1)
        while at > 0:
            node = self.nodes.get(path[:at])
            if node is None:
                return V2Error(Reason.KEY_NOT_FOUND, path[:at])
            if not node.dir:
                return V2Error(Reason.NOT_DIR, path[:at])
            at = path.find("/", at + 1)
        return V2Error(Reason.KEY_NOT_FOUND, path)

    def put(self, node: Node, end: int) -> Node:
        """Put a node in place of whatever file or directory is there; directories on the way must be.

        Args:
            end: its expiration; 0: none.

        Returns:
            The node as it is kept.
        """
        path = node.key
        if end:
            node = msgspec.structs.replace(node, expiration=moment_text(end))
            self.ends[path] = end
        elif self.ends:
            self.ends.pop(path, None)
        if path not in self.nodes:
            self.children[parent_of(path)][path] = None
        if node.dir and path not in self.children:
            self.children[path] = {}
        self.nodes[path] = node
        self.touched[path] = None
        return node

    def make_way(self, path: str, index: int) -> None:
        """Make the directories above ``path`` that are missing; raises ``V2Error``: NOT_DIR."""
        parent = parent_of(path)
        if parent in self.children:
            return
        missing: list[str] = []
        while parent not in self.nodes:
            missing.append(parent)
            parent = parent_of(parent)
        if parent not in self.children:
            raise V2Error(Reason.NOT_DIR, parent)
        for directory in reversed(missing):
            self.put(Node(key=directory, dir=True, modified=index, created=index), 0)

    def remove(self, path: str) -> None:
        """Take a node out, with all that is below it."""
        del self.children[parent_of(path)][path]
        gone, directories = [path], [path]
        while directories:
            inside = self.children.pop(directories.pop(), {})
            gone += inside
            if len(inside) < len(self.children):
                directories += [child for child in inside if child in self.children]
            else:
                directories += [child for child in self.children if child in inside]
        # There may be a million, so that no line of Python should run for each of them.
        deque(map(self.nodes.pop, gone), 0)
        if self.ends:
            deque(map(self.ends.pop, gone, repeat(None)), 0)
        self.gone.append(gone)

    def below(self, path: str) -> Iterator[str]:
        """The paths of everything in a directory, each before what is in it."""
        waiting = [self.children.get(path, {})]
        while waiting:
            for child in waiting.pop():
                yield child
                if child in self.children:
                    waiting.append(self.children[child])

    def holds_more(self, path: str, most: int, *, recursive: bool) -> bool:
        """Whether a listing of a node has more than so many others in it."""
        if not recursive:
            return len(self.children.get(path, ())) > most
        return len(self.nodes) > most and next(islice(self.below(path), most, None), None) is not None

    def copy(self) -> Tree:
        """The nodes as they are now, quickly; ``link`` must come before anything else is asked of it."""
        found = Tree()
        found.nodes, found.ends = self.nodes.copy(), self.ends.copy()
        return found

    def link(self, top: str) -> None:
        """Find out again what the directories from ``top`` on hold."""
        inside = f"{top.rstrip('/')}/"
        self.children = {top: {}}
        for path, node in self.nodes.items():
            if path.startswith(inside) and path != top:
                self.children.setdefault(parent_of(path), {})[path] = None
                if node.dir:
                    self.children.setdefault(path, {})

    def load(self, node: Node) -> None:
        """Take a node back that was kept; in any order."""
        path = node.key
        if not path:
            return  # the root is always there
        self.nodes[path] = node
        if node.dir:
            self.children.setdefault(path, {})
        if node.expiration is not None:
            self.ends[path] = moment_from_text(node.expiration)
        self.children.setdefault(parent_of(path), {})[path] = None

    def dump(self) -> list[Node]:
        """All nodes by path, for ``load``."""
        return [self.nodes[path] for path in sorted(self.nodes)]

    # ---- as clients see it

    def at(self, node: Node, now: int) -> Node:
        """A node with what is left of its time; a directory without what is in it."""
        if node.expiration is None:
            return node
        return msgspec.structs.replace(node, ttl=seconds_left(self.ends[node.key], now))

    def listing(self, path: str, now: int, *, recursive: bool, in_order: bool) -> Node:
        """A node, and for a directory what is in it, but for hidden names; raises as ``find``."""
        node = self.at(self.find(path), now)
        if not node.dir:
            return node
        return self._listed(node, path, now, recursive=recursive, in_order=in_order)

    def _listed(self, node: Node, path: str, now: int, *, recursive: bool, in_order: bool) -> Node:
        shown = [child for child in self.children[path] if not is_hidden(child)]
        if in_order:
            shown.sort()
        nodes = [self.at(self.nodes[child], now) for child in shown]
        if recursive:
            nodes = [
                self._listed(child, child.key, now, recursive=True, in_order=in_order) if child.dir else child
                for child in nodes
            ]
        return msgspec.structs.replace(node, nodes=tuple(nodes)) if nodes else node
