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
from tercet.sim.objects import Component, ObjectId

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .auth import run_v2_auth
from .client import CALL_SECONDS, AnyMember

__all__ = ["run_v2_keys"]

_STEPS: Final = (8, 30)
_AUTH_FRACTION: Final = 0.25  # fraction of iterations that test auth
_LAST_SECONDS: Final = 4.0  # a TTL of 1 s, an election, and the leader's next expiry check
_NOT_FOUND = 100
_COMPARE_FAILED = 101
_NOT_FILE = 102
_NOT_DIR = 104
_EXISTS = 105
_NOT_EMPTY = 108
_INDEX_CLEARED: Final = 401  # the index that a watch requested is no longer in the event history


class _Node(msgspec.Struct, frozen=True):
    """A file, or a directory if ``value`` is None."""

    value: str | None
    created: int
    modified: int


@feature_workload(
    "v2-keys",
    checks="v2 API semantics",
    pause_ms=2000,
    summary="v2 API keys, directories, hidden and in-order keys, comparisons, watches, users and roles.",
    gateway=False,
    options={"enable_v2": True},
)
async def run_v2_keys(feature: FeatureClient) -> None:
    """Run one iteration."""
    if not feature.is_final and feature.rng.random() < _AUTH_FRACTION:
        await run_v2_auth(feature)
        return
    tree = _Tree(feature)
    async with tree.members():
        await tree.put("", None)
        for _ in range(feature.rng.randrange(*_STEPS)):
            await tree.step()
        if feature.is_final:
            await tree.watch_parent_removal()
        await tree.verify()
    feature.deferred_check = tree.finish


class _Tree(AnyMember):
    """The model of the tree, and the calls that change both it and the cluster."""

    def __init__(self, feature: FeatureClient) -> None:
        super().__init__(feature)
        self.root = "/" + feature.name()
        feature.involve(ObjectId.prefix(self.root), ObjectId.component(Component.V2))
        self.nodes: dict[str, _Node] = {}
        self.responses: list[dict[str, Any]] = []  # the response of each change
        self.index = 0
        self.serial = 0

    async def finish(self) -> None:
        """Verify the tree and its watch events, then delete it."""
        async with self.members():
            await self.verify()
            await self.verify_events()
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

    def path_error(self, path: str) -> int:
        """Return the error code if an ancestor of the path is a file, otherwise 0."""
        while path != self.root:
            path = path.rpartition("/")[0]
            if path in self.nodes and self.nodes[path].value is not None:
                return _NOT_DIR
        return 0

    def expect_error(self, reply: V2Reply, code: int, what: str) -> None:
        self.feature.check_equal(f"the error code of {what}", reply.body.get("errorCode"), code)

    def check_change(self, reply: V2Reply, action: str, path: str, before: dict[str, Any] | None) -> None:
        """Check that a change has the highest index so far and reports the node's new and previous state."""
        self.feature.check(reply.index > self.index, f"index {reply.index} came after {self.index}")
        self.index = reply.index
        expected: dict[str, Any] = {"action": action, "node": self.shown(path)}
        if before is not None:
            expected["prevNode"] = before
        self.feature.check_equal(f"{action} {path}", reply.body, expected)
        self.responses.append(reply.body)

    # -- steps ------------------------------------------------------------------------------------

    async def step(self) -> None:
        """Send one random request for a path that may or may not exist."""
        names = [self.rng.choice("abc") for _ in range(self.rng.choice((1, 1, 2)))]
        if self.rng.random() < 0.1:
            names[-1] = f"_{names[-1]}"
        path = "/".join((self.root, *names))
        if self.nodes and self.rng.random() < 0.5:
            path = self.rng.choice(sorted(self.nodes))
        inner = path.removeprefix(self.root)
        match self.rng.randrange(9):
            case 0 | 1 | 2:
                await self.put(inner, self._value())
            case 3:
                await self.put(inner, None)
            case 4:
                await self.compare_and_swap(inner)
            case 5:
                await self.remove(inner, self.rng.choice(({}, {}, {"dir": "true"}, {"recursive": "true"})))
            case 6:
                await (self.post(inner) if self.rng.random() < 0.7 else self.wait_for(inner))
            case 7:
                await self.watch_parent_removal()
            case _:
                await self.verify()

    def _value(self) -> str:
        self.serial += 1
        return str(self.serial)

    async def put(self, inner: str, value: str | None) -> None:
        """Set a file or create a directory, with or without a ``prevExist`` condition."""
        path = self.root + inner
        exist = self.rng.choice(("", "", "true", "false")) if inner else "false"
        fields: dict[str, str | int] = {"dir": "true"} if value is None else {"value": value}
        if exist:
            fields["prevExist"] = exist
        reply = await self.request("PUT", path, **fields)
        node = self.nodes.get(path)
        before = None if node is None else self.shown(path)
        what = f"PUT {path} {fields}"
        if path_error := self.path_error(path):
            return self.expect_error(reply, path_error, what)
        if exist == "true" and node is None:
            return self.expect_error(reply, _NOT_FOUND, what)
        if exist == "false" and node is not None:
            return self.expect_error(reply, _EXISTS, what)
        if node is not None and node.value is None and (exist != "true" or value):
            return self.expect_error(reply, _NOT_FILE, what)
        self._create_parents(path, reply.index)
        created = reply.index
        if exist == "true" and node is not None:  # an update keeps the node's type, regardless of ``dir``
            value = None if node.value is None else value or ""
            created = node.created
        self.nodes[path] = _Node(value, created, reply.index)
        action = {"": "set", "true": "update", "false": "create"}[exist]
        self.feature.check_equal(f"the status of {what}", reply.status, 200 if before else 201)
        self.check_change(reply, action, path, before)
        if node is not None and node.value is None:  # etcd reports a new index but stores the old one
            self.nodes[path] = node

    def _create_parents(self, path: str, index: int) -> None:
        """Model the implicit creation of parent directories."""
        while (path := path.rpartition("/")[0]) not in self.nodes and path.startswith(self.root):
            self.nodes[path] = _Node(None, index, index)

    async def compare_and_swap(self, inner: str) -> None:
        """Set or delete a file, conditional on its value or index."""
        path = self.root + inner
        node = self.nodes.get(path)
        right = self.rng.random() < 0.7
        by_index = self.rng.random() < 0.5
        delete = self.rng.random() < 0.3
        fields: dict[str, str | int]
        if by_index:
            fields = {"prevIndex": node.modified if node and right else 1}
        else:
            right = right and node is not None and bool(node.value)  # an empty prevValue is not a condition
            fields = {"prevValue": node.value if right and node and node.value else "never"}
        new = self._value()
        reply = await self.request(
            "DELETE" if delete else "PUT", path, **fields, **({} if delete else {"value": new})
        )
        what = f"compare {path} {fields}"
        if node is None:
            return self.expect_error(reply, self.path_error(path) or _NOT_FOUND, what)
        if node.value is None:
            return self.expect_error(reply, _NOT_FILE, what)
        if not right:
            return self.expect_error(reply, _COMPARE_FAILED, what)
        before = self.shown(path)
        if delete:
            self._check_deletion(reply, "compareAndDelete", path, before)
        else:
            self.nodes[path] = _Node(new, node.created, reply.index)
            self.check_change(reply, "compareAndSwap", path, before)

    def _check_deletion(self, reply: V2Reply, action: str, path: str, before: dict[str, Any]) -> None:
        old = self.nodes[path]
        self.nodes[path] = _Node(old.value, old.created, reply.index)
        expected = self.shown(path)
        expected.pop("value", None)
        for one in [one for one in self.nodes if one == path or one.startswith(f"{path}/")]:
            del self.nodes[one]
        self.feature.check_equal(
            f"{action} {path}", reply.body, {"action": action, "node": expected, "prevNode": before}
        )
        self.feature.check(reply.index > self.index, f"index {reply.index} came after {self.index}")
        self.index = reply.index
        self.responses.append(reply.body)

    async def remove(self, inner: str, fields: dict[str, str]) -> None:
        """Delete a file, an empty directory, or a directory recursively."""
        path = self.root + inner
        if not inner and "recursive" not in fields:
            return
        reply = await self.request("DELETE", path, **fields)
        node = self.nodes.get(path)
        what = f"DELETE {path} {fields}"
        if node is None:
            return self.expect_error(reply, self.path_error(path) or _NOT_FOUND, what)
        if node.value is None and not fields:
            return self.expect_error(reply, _NOT_FILE, what)
        if node.value is None and "dir" in fields and self.children(path):
            return self.expect_error(reply, _NOT_EMPTY, what)
        self._check_deletion(reply, "delete", path, self.shown(path))

    async def post(self, inner: str) -> None:
        """Add an in-order key to a directory. Its name is its index."""
        path = self.root + inner
        value = self._value()
        reply = await self.request("POST", path, value=value)
        node = self.nodes.get(path)
        if path_error := self.path_error(path) or (_NOT_DIR if node and node.value is not None else 0):
            return self.expect_error(reply, path_error, f"POST {path}")
        self._create_parents(f"{path}/x", reply.index)
        name = f"{path}/{reply.index:020}"
        self.nodes[name] = _Node(value, reply.index, reply.index)
        self.check_change(reply, "create", name, None)

    # -- verification -----------------------------------------------------------------------------

    async def verify(self) -> None:
        """Verify the whole tree with a sorted recursive read."""
        if self.root not in self.nodes:
            raise Indeterminate("the iteration has deleted its directory")
        reply = await self.request("GET", self.root, recursive="true", sorted="true", quorum="true")
        self.feature.check_equal(
            "everything", reply.body, {"action": "get", "node": self.shown(self.root, inside=99)}
        )

    async def watch_parent_removal(self) -> None:
        """Check that a watch on a key fires when its parent directory is deleted or expires."""
        inner = f"/d{self._value()}"
        path = self.root + inner
        await self.put(f"{inner}/key", self._value())
        if path not in self.nodes:
            return  # the root was deleted and could not be re-created this way
        expires = self.rng.random() < 0.5
        async with self.open_watch(f"{path}/key", waitIndex=self.index + 1) as waiting:
            if expires:
                reply = await self.request("PUT", path, dir="true", prevExist="true", ttl=1)
                self.feature.check_equal("the status of a new TTL", reply.status, 200)
                self.responses.append(reply.body)
            else:
                await self.remove(inner, {"recursive": "true"})
            changes = await self.feature.expect_ok("told", partial(self._next_event, waiting), key=path)
        if changes is None:
            raise Indeterminate("the member installed a snapshot and closed its watches")
        if expires:
            self._check_expiry(path, changes.body)
        else:
            self.feature.check_equal(
                "the event of a watch below the directory", changes.body, self.responses[-1]
            )

    async def _next_event(self, waiting: V2Client) -> V2Reply | None:
        """Return the next event. After healing, one must arrive."""
        changes: list[V2Reply | None] = []
        with self.feature.clock.timeout(_LAST_SECONDS if self.feature.is_final else CALL_SECONDS):
            changes.append(await waiting.next())
        if not changes:
            self.feature.check(
                not self.feature.is_final, "a watch missed the removal of its parent directory"
            )
            raise OutcomeUnknown("timed out waiting for an event")
        return changes[0]

    def _check_expiry(self, path: str, change: dict[str, Any]) -> None:
        """Check the expiry event of a directory and update the model."""
        node = change["node"]
        self.feature.check_equal(
            "the expiry event", (change["action"], node["key"], node.get("dir")), ("expire", path, True)
        )
        self.feature.check(
            _index(change) > _index(self.responses[-1]), f"{change} came after {self.responses[-1]}"
        )
        self.index = _index(change)
        self.responses.append(change)
        for one in [one for one in self.nodes if one == path or one.startswith(f"{path}/")]:
            del self.nodes[one]

    async def wait_for(self, inner: str) -> None:
        """Check that a watch on one member sees a change made through any member."""
        known = len(self.responses)
        async with self.open_watch(self.root, recursive="true") as waiting:
            await self.put(inner, self._value())
            if len(self.responses) == known or not _is_watchable(self.responses[-1]):
                return
            changes = await self.feature.expect_ok(
                "told", partial(self.with_timeout, waiting.next), key=self.root
            )
        if changes is None:
            raise Indeterminate("the member installed a snapshot and closed its watches")
        newer = (one for one in self.responses if _is_watchable(one) and _index(one) > changes.index)
        self.feature.check_equal("the watch event", changes.body, next(newer, None))  # a member may be behind

    async def verify_events(self) -> None:
        """Check that each visible change is replayed once and in order, from the oldest retained one."""
        after = 0
        for change in self.responses:
            if not _is_watchable(change):
                continue
            index = _index(change)
            reply = await self.request(
                "GET", self.root, wait="true", recursive="true", waitIndex=after or index
            )
            if reply.body.get("errorCode") == _INDEX_CLEARED:
                after = 0  # the next one may still be retained
                continue
            self.feature.check_equal(f"the change after index {after}", reply.body, change)
            after = index + 1


def _visible(path: str) -> bool:
    return not path.rpartition("/")[2].startswith("_")


def _is_watchable(change: dict[str, Any]) -> bool:
    """Return whether a recursive watch sees the change: neither its node nor an ancestor is hidden."""
    return "/_" not in change["node"]["key"]


def _index(change: dict[str, Any]) -> int:
    index: int = change["node"]["modifiedIndex"]
    return index
