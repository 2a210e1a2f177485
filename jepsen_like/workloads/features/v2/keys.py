"""v2 API keys: every operation on files and directories, in a private directory.

Each response is compared in full with a model of the tree. Afterward, a watch from the first index must
replay the same changes in order, exactly as their responses reported them.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import msgspec

from tercet.core.errors import OutcomeUnknown
from tercet.jepsen_like.workloads.clients.v2 import V2Client, V2Reply

from ..base import FeatureClient, Indeterminate
from .auth import play_access
from .client import CALL_SECONDS, AnyMember

__all__ = ["play_tree"]

_STEPS: Final = (8, 30)
_AUTH_FRACTION: Final = 0.25  # fraction of iterations that test auth
_LAST_SECONDS: Final = 4.0  # a TTL of 1 s, an election, and the leader's next expiry check
_NOT_FOUND, _COMPARE_FAILED, _NOT_FILE, _NOT_DIR, _EXISTS, _NOT_EMPTY = 100, 101, 102, 104, 105, 108
_GONE: Final = 401  # the index that a watch requested is no longer in the event history


class _Node(msgspec.Struct, frozen=True):
    """A file, or a directory if ``value`` is None."""

    value: str | None
    created: int
    modified: int


async def play_tree(feature: FeatureClient) -> None:
    """Run one iteration."""
    if not feature.last and feature.draw.random() < _AUTH_FRACTION:
        await play_access(feature)
        return
    tree = _Tree(feature)
    async with tree.members():
        await tree.put("", None)
        for _ in range(feature.draw.randrange(*_STEPS)):
            await tree.step()
        if feature.last:
            await tree.lose_directory()
        await tree.look()
    feature.later = tree.finish


class _Tree(AnyMember):
    """The model of the tree, and the calls that change both it and the cluster."""

    def __init__(self, feature: FeatureClient) -> None:
        super().__init__(feature)
        self.root = "/" + feature.name()
        self.nodes: dict[str, _Node] = {}
        self.told: list[dict[str, Any]] = []  # the response of each change
        self.index = 0
        self.serial = 0

    async def finish(self) -> None:
        """Verify the tree and its watch events, then delete it."""
        async with self.members():
            await self.look()
            await self.watch_again()
            await self.remove("", {"recursive": "true"})

    # -- the model --------------------------------------------------------------------------------

    def children(self, path: str) -> list[str]:
        return sorted(one for one in self.nodes if one.rpartition("/")[0] == path)

    def shown(self, path: str, *, inside: int = 0) -> dict[str, Any]:
        """Return a node as responses show it, with ``inside`` levels of children."""
        node = self.nodes[path]
        found: dict[str, Any] = {"key": path}
        if node.value is None:
            found["dir"] = True
            parts = [self.shown(one, inside=inside - 1) for one in self.children(path) if _visible(one)]
            if inside and parts:
                found["nodes"] = parts
        else:
            found["value"] = node.value
        return found | {"modifiedIndex": node.modified, "createdIndex": node.created}

    def trouble(self, path: str) -> int:
        """Return the error code if an ancestor of the path is a file, otherwise 0."""
        while path != self.root:
            path = path.rpartition("/")[0]
            if path in self.nodes and self.nodes[path].value is not None:
                return _NOT_DIR
        return 0

    def refuse(self, reply: V2Reply, code: int, what: str) -> None:
        self.feature.same(f"the error code of {what}", reply.body.get("errorCode"), code)

    def learn(self, reply: V2Reply, action: str, path: str, before: dict[str, Any] | None) -> None:
        """Check that a change has the highest index so far and reports the node's new and previous state."""
        self.feature.must(reply.index > self.index, f"index {reply.index} came after {self.index}")
        self.index = reply.index
        wanted: dict[str, Any] = {"action": action, "node": self.shown(path)}
        if before is not None:
            wanted["prevNode"] = before
        self.feature.same(f"{action} {path}", reply.body, wanted)
        self.told.append(reply.body)

    # -- steps ------------------------------------------------------------------------------------

    async def step(self) -> None:
        """Send one random request for a path that may or may not exist."""
        names = [self.draw.choice("abc") for _ in range(self.draw.choice((1, 1, 2)))]
        if self.draw.random() < 0.1:
            names[-1] = f"_{names[-1]}"
        path = "/".join((self.root, *names))
        if self.nodes and self.draw.random() < 0.5:
            path = self.draw.choice(sorted(self.nodes))
        inner = path.removeprefix(self.root)
        match self.draw.randrange(9):
            case 0 | 1 | 2:
                await self.put(inner, self._value())
            case 3:
                await self.put(inner, None)
            case 4:
                await self.compare_and_swap(inner)
            case 5:
                await self.remove(inner, self.draw.choice(({}, {}, {"dir": "true"}, {"recursive": "true"})))
            case 6:
                await (self.post(inner) if self.draw.random() < 0.7 else self.wait_for(inner))
            case 7:
                await self.lose_directory()
            case _:
                await self.look()

    def _value(self) -> str:
        self.serial += 1
        return str(self.serial)

    async def put(self, inner: str, value: str | None) -> None:
        """Set a file or create a directory, with or without a ``prevExist`` condition."""
        path = self.root + inner
        exist = self.draw.choice(("", "", "true", "false")) if inner else "false"
        fields: dict[str, str | int] = {"dir": "true"} if value is None else {"value": value}
        if exist:
            fields["prevExist"] = exist
        reply = await self.ask("PUT", path, **fields)
        node = self.nodes.get(path)
        before = None if node is None else self.shown(path)
        what = f"PUT {path} {fields}"
        if trouble := self.trouble(path):
            return self.refuse(reply, trouble, what)
        if exist == "true" and node is None:
            return self.refuse(reply, _NOT_FOUND, what)
        if exist == "false" and node is not None:
            return self.refuse(reply, _EXISTS, what)
        if node is not None and node.value is None and (exist != "true" or value):
            return self.refuse(reply, _NOT_FILE, what)
        self._make_way(path, reply.index)
        created = reply.index
        if exist == "true" and node is not None:  # an update keeps the node's type, regardless of ``dir``
            value, created = None if node.value is None else value or "", node.created
        self.nodes[path] = _Node(value, created, reply.index)
        action = {"": "set", "true": "update", "false": "create"}[exist]
        self.feature.same(f"the status of {what}", reply.status, 200 if before else 201)
        self.learn(reply, action, path, before)
        if node is not None and node.value is None:  # etcd reports a new index but stores the old one
            self.nodes[path] = node

    def _make_way(self, path: str, index: int) -> None:
        """Model the implicit creation of parent directories."""
        while (path := path.rpartition("/")[0]) not in self.nodes and path.startswith(self.root):
            self.nodes[path] = _Node(None, index, index)

    async def compare_and_swap(self, inner: str) -> None:
        """Set or delete a file, conditional on its value or index."""
        path = self.root + inner
        node = self.nodes.get(path)
        right = self.draw.random() < 0.7
        by_index, delete = self.draw.random() < 0.5, self.draw.random() < 0.3
        fields: dict[str, str | int]
        if by_index:
            fields = {"prevIndex": node.modified if node and right else 1}
        else:
            right = right and node is not None and bool(node.value)  # an empty prevValue is not a condition
            fields = {"prevValue": node.value if right and node and node.value else "never"}
        new = self._value()
        reply = await self.ask(
            "DELETE" if delete else "PUT", path, **fields, **({} if delete else {"value": new})
        )
        what = f"compare {path} {fields}"
        if node is None:
            return self.refuse(reply, self.trouble(path) or _NOT_FOUND, what)
        if node.value is None:
            return self.refuse(reply, _NOT_FILE, what)
        if not right:
            return self.refuse(reply, _COMPARE_FAILED, what)
        before = self.shown(path)
        if delete:
            self._gone(reply, "compareAndDelete", path, before)
        else:
            self.nodes[path] = _Node(new, node.created, reply.index)
            self.learn(reply, "compareAndSwap", path, before)

    def _gone(self, reply: V2Reply, action: str, path: str, before: dict[str, Any]) -> None:
        old = self.nodes[path]
        self.nodes[path] = _Node(old.value, old.created, reply.index)
        wanted = self.shown(path)
        wanted.pop("value", None)
        for one in [one for one in self.nodes if one == path or one.startswith(f"{path}/")]:
            del self.nodes[one]
        self.feature.same(
            f"{action} {path}", reply.body, {"action": action, "node": wanted, "prevNode": before}
        )
        self.feature.must(reply.index > self.index, f"index {reply.index} came after {self.index}")
        self.index = reply.index
        self.told.append(reply.body)

    async def remove(self, inner: str, fields: dict[str, str]) -> None:
        """Delete a file, an empty directory, or a directory recursively."""
        path = self.root + inner
        if not inner and "recursive" not in fields:
            return
        reply = await self.ask("DELETE", path, **fields)
        node, what = self.nodes.get(path), f"DELETE {path} {fields}"
        if node is None:
            return self.refuse(reply, self.trouble(path) or _NOT_FOUND, what)
        if node.value is None and not fields:
            return self.refuse(reply, _NOT_FILE, what)
        if node.value is None and "dir" in fields and self.children(path):
            return self.refuse(reply, _NOT_EMPTY, what)
        self._gone(reply, "delete", path, self.shown(path))

    async def post(self, inner: str) -> None:
        """Add an in-order key to a directory. Its name is its index."""
        path, value = self.root + inner, self._value()
        reply = await self.ask("POST", path, value=value)
        node = self.nodes.get(path)
        if trouble := self.trouble(path) or (_NOT_DIR if node and node.value is not None else 0):
            return self.refuse(reply, trouble, f"POST {path}")
        self._make_way(f"{path}/x", reply.index)
        name = f"{path}/{reply.index:020}"
        self.nodes[name] = _Node(value, reply.index, reply.index)
        self.learn(reply, "create", name, None)

    # -- verification -----------------------------------------------------------------------------

    async def look(self) -> None:
        """Verify the whole tree with a sorted recursive read."""
        if self.root not in self.nodes:
            raise Indeterminate("the iteration has deleted its directory")
        reply = await self.ask("GET", self.root, recursive="true", sorted="true", quorum="true")
        self.feature.same(
            "everything", reply.body, {"action": "get", "node": self.shown(self.root, inside=99)}
        )

    async def lose_directory(self) -> None:
        """Check that a watch on a key fires when its parent directory is deleted or expires."""
        inner = f"/d{self._value()}"
        path = self.root + inner
        await self.put(f"{inner}/key", self._value())
        if path not in self.nodes:
            return  # the root was deleted and could not be re-created this way
        ends = self.draw.random() < 0.5
        async with self.waiting(f"{path}/key", waitIndex=self.index + 1) as waiting:
            if ends:
                reply = await self.ask("PUT", path, dir="true", prevExist="true", ttl=1)
                self.feature.same("the status of a new TTL", reply.status, 200)
                self.told.append(reply.body)
            else:
                await self.remove(inner, {"recursive": "true"})
            told = await self.feature.ask("told", partial(self._hear, waiting), key=path)
        if told is None:
            raise Indeterminate("the member installed a snapshot and closed its watches")
        if ends:
            self._ended(path, told.body)
        else:
            self.feature.same("the event of a watch below the directory", told.body, self.told[-1])

    async def _hear(self, waiting: V2Client) -> V2Reply | None:
        """Return the next event. After healing, one must arrive."""
        told: list[V2Reply | None] = []
        with self.feature.clock.timeout(_LAST_SECONDS if self.feature.last else CALL_SECONDS):
            told.append(await waiting.next())
        if not told:
            self.feature.must(not self.feature.last, "a watch missed the removal of its parent directory")
            raise OutcomeUnknown("timed out waiting for an event")
        return told[0]

    def _ended(self, path: str, change: dict[str, Any]) -> None:
        """Check the expiry event of a directory and update the model."""
        node = change["node"]
        self.feature.same(
            "the expiry event", (change["action"], node["key"], node.get("dir")), ("expire", path, True)
        )
        self.feature.must(_index(change) > _index(self.told[-1]), f"{change} came after {self.told[-1]}")
        self.index = _index(change)
        self.told.append(change)
        for one in [one for one in self.nodes if one == path or one.startswith(f"{path}/")]:
            del self.nodes[one]

    async def wait_for(self, inner: str) -> None:
        """Check that a watch on one member sees a change made through any member."""
        known = len(self.told)
        async with self.waiting(self.root, recursive="true") as waiting:
            await self.put(inner, self._value())
            if len(self.told) == known or not _is_told(self.told[-1]):
                return
            told = await self.feature.ask("told", partial(self.within, waiting.next), key=self.root)
        if told is None:
            raise Indeterminate("the member installed a snapshot and closed its watches")
        news = (one for one in self.told if _is_told(one) and _index(one) > told.index)
        self.feature.same("the watch event", told.body, next(news, None))  # a member may be behind

    async def watch_again(self) -> None:
        """Check that each visible change is replayed once and in order, from the oldest retained one."""
        after = 0
        for change in self.told:
            if not _is_told(change):
                continue
            index = _index(change)
            reply = await self.ask("GET", self.root, wait="true", recursive="true", waitIndex=after or index)
            if reply.body.get("errorCode") == _GONE:
                after = 0  # the next one may still be retained
                continue
            self.feature.same(f"the change after index {after}", reply.body, change)
            after = index + 1


def _visible(path: str) -> bool:
    return not path.rpartition("/")[2].startswith("_")


def _is_told(change: dict[str, Any]) -> bool:
    """Return whether a recursive watch sees the change: neither its node nor an ancestor is hidden."""
    return "/_" not in change["node"]["key"]


def _index(change: dict[str, Any]) -> int:
    index: int = change["node"]["modifiedIndex"]
    return index
