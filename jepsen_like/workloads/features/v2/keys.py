"""API 2: a directory of one's own, with all that can be done to files and directories in it.

Each answer is compared whole with a plain tree; afterwards a watch from the first index on must tell the
same changes again, one by one, as they were answered.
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
_USERS: Final = 0.25  # so many scenes are about who may what
_LAST_SECONDS: Final = 4.0  # a second to live, an election, and the leader's next look
_NOT_FOUND, _COMPARE_FAILED, _NOT_FILE, _NOT_DIR, _EXISTS, _NOT_EMPTY = 100, 101, 102, 104, 105, 108
_GONE: Final = 401  # the events that a watch asks for


class _Node(msgspec.Struct, frozen=True):
    """``value`` None: a directory."""

    value: str | None
    created: int
    modified: int


async def play_tree(feature: FeatureClient) -> None:
    """One scene."""
    if not feature.last and feature.draw.random() < _USERS:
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
    """The model, and the calls that change both."""

    def __init__(self, feature: FeatureClient) -> None:
        super().__init__(feature)
        self.root = "/" + feature.name()
        self.nodes: dict[str, _Node] = {}
        self.told: list[dict[str, Any]] = []  # what changed, as it was answered
        self.index = 0
        self.serial = 0

    async def finish(self) -> None:
        """All is as it was left, and a watch tells of it; then it is deleted."""
        async with self.members():
            await self.look()
            await self.watch_again()
            await self.remove("", {"recursive": "true"})

    # -- the model --------------------------------------------------------------------------------

    def children(self, path: str) -> list[str]:
        return sorted(one for one in self.nodes if one.rpartition("/")[0] == path)

    def shown(self, path: str, *, inside: int = 0) -> dict[str, Any]:
        """A node as answers show it, with so many levels of what is in it."""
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
        """Why nothing can be made or found there: a missing part, or a file on the way; 0: it can."""
        while path != self.root:
            path = path.rpartition("/")[0]
            if path in self.nodes and self.nodes[path].value is not None:
                return _NOT_DIR
        return 0

    def refuse(self, reply: V2Reply, code: int, what: str) -> None:
        self.feature.same(f"the refusal of {what}", reply.body.get("errorCode"), code)

    def learn(self, reply: V2Reply, action: str, path: str, before: dict[str, Any] | None) -> None:
        """A change was answered: it is the newest, and tells of the node as it is and was."""
        self.feature.must(reply.index > self.index, f"index {reply.index} came after {self.index}")
        self.index = reply.index
        wanted: dict[str, Any] = {"action": action, "node": self.shown(path)}
        if before is not None:
            wanted["prevNode"] = before
        self.feature.same(f"{action} {path}", reply.body, wanted)
        self.told.append(reply.body)

    # -- steps ------------------------------------------------------------------------------------

    async def step(self) -> None:
        """One request of some kind, on a path that is there or not."""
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
        """Set a file or make a directory, whatever was there, or only if there was something, or nothing."""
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
        if exist == "true" and node is not None:  # what it is stays, whatever ``dir`` says
            value, created = None if node.value is None else value or "", node.created
        self.nodes[path] = _Node(value, created, reply.index)
        action = {"": "set", "true": "update", "false": "create"}[exist]
        self.feature.same(f"the status of {what}", reply.status, 200 if before else 201)
        self.learn(reply, action, path, before)
        if node is not None and node.value is None:  # etcd tells of a new index, and keeps the old one
            self.nodes[path] = node

    def _make_way(self, path: str, index: int) -> None:
        """Directories on the way are made with what is put below them."""
        while (path := path.rpartition("/")[0]) not in self.nodes and path.startswith(self.root):
            self.nodes[path] = _Node(None, index, index)

    async def compare_and_swap(self, inner: str) -> None:
        """Set or delete a file if it has this value, or index."""
        path = self.root + inner
        node = self.nodes.get(path)
        right = self.draw.random() < 0.7
        by_index, delete = self.draw.random() < 0.5, self.draw.random() < 0.3
        fields: dict[str, str | int]
        if by_index:
            fields = {"prevIndex": node.modified if node and right else 1}
        else:
            right = right and node is not None and bool(node.value)  # an empty one is no condition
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
        """Delete a file, an empty directory, or one with all that is in it."""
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
        """Add a file to a directory; the index names it."""
        path, value = self.root + inner, self._value()
        reply = await self.ask("POST", path, value=value)
        node = self.nodes.get(path)
        if trouble := self.trouble(path) or (_NOT_DIR if node and node.value is not None else 0):
            return self.refuse(reply, trouble, f"POST {path}")
        self._make_way(f"{path}/x", reply.index)
        name = f"{path}/{reply.index:020}"
        self.nodes[name] = _Node(value, reply.index, reply.index)
        self.learn(reply, "create", name, None)

    # -- looking ----------------------------------------------------------------------------------

    async def look(self) -> None:
        """Everything, in order."""
        if self.root not in self.nodes:
            raise Indeterminate("the scene has deleted its directory")
        reply = await self.ask("GET", self.root, recursive="true", sorted="true", quorum="true")
        self.feature.same(
            "everything", reply.body, {"action": "get", "node": self.shown(self.root, inside=99)}
        )

    async def lose_directory(self) -> None:
        """Who waits for a key is told when the directory goes that it is in: deleted, or at its end."""
        inner = f"/d{self._value()}"
        path = self.root + inner
        await self.put(f"{inner}/key", self._value())
        if path not in self.nodes:
            return  # the root itself is gone, and cannot be made so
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
            raise Indeterminate("the member got a snapshot, and sent away who waited")
        if ends:
            self._ended(path, told.body)
        else:
            self.feature.same("what who waits below is told", told.body, self.told[-1])

    async def _hear(self, waiting: V2Client) -> V2Reply | None:
        """The next event; when nothing is broken there must be one."""
        told: list[V2Reply | None] = []
        with self.feature.clock.timeout(_LAST_SECONDS if self.feature.last else CALL_SECONDS):
            told.append(await waiting.next())
        if not told:
            self.feature.must(not self.feature.last, "who waits was not told that the directory is gone")
            raise OutcomeUnknown("no event in time")
        return told[0]

    def _ended(self, path: str, change: dict[str, Any]) -> None:
        """A directory's time was over."""
        node = change["node"]
        self.feature.same(
            "what ends", (change["action"], node["key"], node.get("dir")), ("expire", path, True)
        )
        self.feature.must(_index(change) > _index(self.told[-1]), f"{change} came after {self.told[-1]}")
        self.index = _index(change)
        self.told.append(change)
        for one in [one for one in self.nodes if one == path or one.startswith(f"{path}/")]:
            del self.nodes[one]

    async def wait_for(self, inner: str) -> None:
        """Who waits at one member is told of what is asked of another, or of the same."""
        known = len(self.told)
        async with self.waiting(self.root, recursive="true") as waiting:
            await self.put(inner, self._value())
            if len(self.told) == known or not _is_told(self.told[-1]):
                return
            told = await self.feature.ask("told", partial(self.within, waiting.next), key=self.root)
        if told is None:
            raise Indeterminate("the member got a snapshot, and sent away who waited")
        news = (one for one in self.told if _is_told(one) and _index(one) > told.index)
        self.feature.same("what who waits is told", told.body, next(news, None))  # a member may be behind

    async def watch_again(self) -> None:
        """Each change that is not hidden is told once, in order, from the first that is still known."""
        after = 0
        for change in self.told:
            if not _is_told(change):
                continue
            index = _index(change)
            reply = await self.ask("GET", self.root, wait="true", recursive="true", waitIndex=after or index)
            if reply.body.get("errorCode") == _GONE:
                after = 0  # the next one may be there
                continue
            self.feature.same(f"the change after index {after}", reply.body, change)
            after = index + 1


def _visible(path: str) -> bool:
    return not path.rpartition("/")[2].startswith("_")


def _is_told(change: dict[str, Any]) -> bool:
    """Whether who waits for everything is told: it happened to nothing hidden, nor below it."""
    return "/_" not in change["node"]["key"]


def _index(change: dict[str, Any]) -> int:
    index: int = change["node"]["modifiedIndex"]
    return index
