"""The v2 tree: nodes by path, and the children of each directory.

Paths are normalized and start with a slash. The root "/" always exists. Missing parent directories are
created with a new node.

A large directory is removed in two phases. It is detached at once, which hides its descendants from reads.
``purge`` then removes them in steps. Nothing may be written in between.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice, repeat

import msgspec

from ..mvcc.incremental import PAGE_KEYS, Pace, Steps, finish
from .errors import Reason, V2Error
from .timestamps import format_timestamp, parse_timestamp
from .values import Node, seconds_left


def parent_of(path: str) -> str:
    """Return the parent directory of a path other than the root."""
    return path[: path.rindex("/")] or "/"


def is_hidden(path: str) -> bool:
    """Return whether the node's name starts with an underscore, which hides it from listings."""
    return path[path.rindex("/") + 1 :].startswith("_")


_NODE_BYTES = 64  # of a node's JSON, apart from its key and value


class Tree:
    """The nodes of a store, which alone modifies them. Errors raised here carry no index."""

    def __init__(self) -> None:
        """Create a tree with only the root directory."""
        self.nodes: dict[str, Node] = {"/": Node(dir=True)}
        self.children: dict[str, dict[str, None]] = {"/": {}}  # per directory, oldest first
        self.expirations: dict[str, int] = {}  # expiration time of each node that has a TTL
        #: Paths written since the last flush; excludes paths that were only deleted.
        self.touched: dict[str, None] = {}
        #: Paths deleted since the last flush, grouped by deletion.
        self.deleted: list[list[str]] = []
        #: Whether ``remove`` leaves the descendants to ``purge``.
        self.defers_removal = False
        #: The removed directories whose descendants are still in ``nodes``, each with a trailing slash.
        self.detached: tuple[str, ...] = ()

    def find(self, path: str) -> Node:
        """Return a node. Raises ``V2Error``: KEY_NOT_FOUND with the first missing component, or NOT_DIR."""
        node = self.nodes.get(path)
        if node is None or (self.detached and path.startswith(self.detached)):
            raise self._missing_error(path)
        return node

    def _missing_error(self, path: str) -> V2Error:
        """Return the error for a missing node. It names the first ancestor that is missing or a file."""
        slash = path.find("/", 1)
        while slash > 0:
            node = self.nodes.get(path[:slash])
            if node is None:
                return V2Error(Reason.KEY_NOT_FOUND, path[:slash])
            if not node.dir:
                return V2Error(Reason.NOT_DIR, path[:slash])
            slash = path.find("/", slash + 1)
        return V2Error(Reason.KEY_NOT_FOUND, path)

    def put(self, node: Node, end: int) -> Node:
        """Insert or replace a node. Its parent directories must exist.

        Args:
            end: the expiration time; 0 for none.

        Returns:
            The node as stored.
        """
        path = node.key
        if end:
            node = msgspec.structs.replace(node, expiration=format_timestamp(end))
            self.expirations[path] = end
        elif self.expirations:
            self.expirations.pop(path, None)
        if path not in self.nodes:
            self.children[parent_of(path)][path] = None
        if node.dir and path not in self.children:
            self.children[path] = {}
        self.nodes[path] = node
        self.touched[path] = None
        return node

    def make_parents(self, path: str, index: int) -> None:
        """Create the missing parent directories of ``path``. Raises ``V2Error`` (NOT_DIR)."""
        parent = parent_of(path)
        if parent in self.children:  # it is a directory
            return
        missing_directories: list[str] = []
        while parent not in self.nodes:
            missing_directories.append(parent)
            parent = parent_of(parent)
        if parent not in self.children:  # the nearest existing ancestor is a file
            raise V2Error(Reason.NOT_DIR, parent)
        for directory in reversed(missing_directories):
            self.put(Node(key=directory, dir=True, modified=index, created=index), end=0)

    def remove(self, path: str) -> None:
        """Remove a node and its subtree."""
        del self.children[parent_of(path)][path]
        self._drop([path])
        if path in self.children:  # it is a directory
            self.detached += (f"{path}/",)
            if not self.defers_removal:
                finish(self.purge())

    def purge(self) -> Steps[None]:
        """Remove the descendants of the detached directories, a page per step."""
        directories = [prefix.removesuffix("/") for prefix in self.detached]
        pace = Pace()
        while directories:
            child_paths = iter(self.children.pop(directories.pop()))
            while page := list(islice(child_paths, PAGE_KEYS)):
                directories += filter(self.children.__contains__, page)  # the subdirectories
                self._drop(page)
                if pace.add(len(page)):
                    yield
            if pace.add():  # an empty directory counts as work too
                yield
        self.detached = ()

    def _drop(self, paths: list[str]) -> None:
        """Delete nodes and their TTLs, and record the deletion. ``children`` is left to the caller."""
        # A deque without capacity runs the iterator faster than a loop would.
        deque(map(self.nodes.pop, paths), maxlen=0)
        if self.expirations:
            deque(map(self.expirations.pop, paths, repeat(None)), maxlen=0)
        self.deleted.append(paths)

    def descendants(self, path: str) -> Iterator[str]:
        """Yield the paths of all descendants of a directory, parents before children."""
        unvisited_directories = [self.children.get(path, {})]
        while unvisited_directories:
            for child in unvisited_directories.pop():
                yield child
                if child in self.children:
                    unvisited_directories.append(self.children[child])

    def has_more_than(self, path: str, limit: int, *, recursive: bool) -> bool:
        """Return whether a listing of ``path`` has more than ``limit`` nodes below it."""
        if not recursive:
            return len(self.children.get(path, ())) > limit
        if len(self.nodes) <= limit:
            return False
        beyond_limit = islice(self.descendants(path), limit, None)
        return next(beyond_limit, None) is not None

    def listing_bytes(self, path: str, sample: int, *, recursive: bool) -> int:
        """Estimate the size of the JSON listing of ``path``, from at most ``sample`` nodes below it."""
        nodes = self.nodes
        if path not in self.children:  # a file, or a missing node
            return len(nodes[path].value or "") if path in nodes else 0
        listed_paths = self.descendants(path) if recursive else self.children[path]
        sampled_paths = list(islice(listed_paths, sample))
        sampled_bytes = sum(
            [_NODE_BYTES + len(child) + len(nodes[child].value or "") for child in sampled_paths]
        )
        if len(sampled_paths) < sample:
            return sampled_bytes
        # Extrapolate from the sample. The size of the whole tree bounds that of a recursive listing.
        node_count = len(nodes) if recursive else len(self.children[path])
        return sampled_bytes * node_count // sample

    def copy(self) -> Tree:
        """Return a fast copy of the nodes. Call ``rebuild_children`` on it before any other method."""
        tree = Tree()
        tree.nodes = self.nodes.copy()
        tree.expirations = self.expirations.copy()
        tree.detached = self.detached
        return tree

    def rebuild_children(self, top: str) -> None:
        """Rebuild the child index of the subtree at ``top``."""
        inside = f"{top.rstrip('/')}/"
        self.children = {top: {}}
        for path, node in self.nodes.items():
            if path.startswith(inside) and path != top and not path.startswith(self.detached):
                self.children.setdefault(parent_of(path), {})[path] = None
                if node.dir:
                    self.children.setdefault(path, {})

    def load(self, node: Node) -> None:
        """Load a stored node. Nodes may be loaded in any order."""
        path = node.key
        if not path:
            return  # the root always exists
        self.nodes[path] = node
        if node.dir:
            self.children.setdefault(path, {})
        if node.expiration is not None:
            self.expirations[path] = parse_timestamp(node.expiration)
        self.children.setdefault(parent_of(path), {})[path] = None

    # ---- client views

    def with_ttl(self, node: Node, now: int) -> Node:
        """Return the node with its remaining TTL at ``now``, without children."""
        if node.expiration is None:
            return node
        return msgspec.structs.replace(node, ttl=seconds_left(self.expirations[node.key], now))

    def listing(self, path: str, now: int, *, recursive: bool, in_order: bool) -> Node:
        """Return a node and, for a directory, its non-hidden children. Raises like ``find``."""
        node = self.with_ttl(self.find(path), now)
        if not node.dir:
            return node
        return self._listed(node, path, now, recursive=recursive, in_order=in_order)

    def _listed(self, node: Node, path: str, now: int, *, recursive: bool, in_order: bool) -> Node:
        """Return the directory ``node`` with its visible children, sorted by path if ``in_order``."""
        visible_paths = [child for child in self.children[path] if not is_hidden(child)]
        if in_order:
            visible_paths.sort()
        nodes = [self.with_ttl(self.nodes[child], now) for child in visible_paths]
        if recursive:
            nodes = [
                self._listed(child, child.key, now, recursive=True, in_order=in_order) if child.dir else child
                for child in nodes
            ]
        return msgspec.structs.replace(node, nodes=tuple(nodes)) if nodes else node
