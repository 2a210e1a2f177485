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
from tercet.sim.common.objects import Component, ObjectId

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .auth import run_v2_auth
from .client import CALL_SECONDS, AnyMember

_STEPS: Final = (8, 30)
_AUTH_FRACTION: Final = 0.25  # fraction of iterations that test auth
_LAST_SECONDS: Final = 4.0  # a TTL of 1 s, an election, and the leader's next expiry check
# The error codes of the v2 API.
_NOT_FOUND = 100
_COMPARE_FAILED = 101
_NOT_FILE = 102
_NOT_DIR = 104
_EXISTS = 105
_NOT_EMPTY = 108
_INDEX_CLEARED: Final = 401  # the index that a watch requested is no longer in the event history
_OTHER_INDEX: Final = 1  # older than every file, because the root directory is created first
#: The action in the response to a PUT, by the request's ``prevExist``.
_PUT_ACTIONS: Final = {"": "set", "true": "update", "false": "create"}


class _FileOrDirectory(msgspec.Struct, frozen=True):
    """A file, or a directory if ``value`` is None."""

    value: str | None
    created: int
    modified: int

    @property
    def is_dir(self) -> bool:
        return self.value is None


@feature_workload(
    "v2-keys",
    checks="v2 API semantics",
    pause_ms=2000,
    summary="v2 API keys, directories, hidden and in-order keys, comparisons, watches, users and roles.",
    gateway=False,
    weight=0.35,
    options={"enable_v2": True},
)
async def run_v2_keys(feature: FeatureClient) -> None:
    """Change a new directory with random requests, or sometimes check users and roles instead."""
    if not feature.is_final and feature.rng.random() < _AUTH_FRACTION:
        await run_v2_auth(feature)
        return
    tree = _Tree(feature)
    async with tree.members():
        await tree.put("", value=None)  # creates the root directory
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
        self.nodes: dict[str, _FileOrDirectory] = {}
        self.responses: list[dict[str, Any]] = []  # the response of each change
        self.index = 0  # that of the last change
        self.serial = 0

    async def finish(self) -> None:
        """Verify the tree and its watch events, then delete it."""
        async with self.members():
            await self.verify()
            await self.verify_events()
            await self.remove("", {"recursive": "true"})

    # -- the model --------------------------------------------------------------------------------

    def children(self, path: str) -> list[str]:
        return sorted(child for child in self.nodes if _parent_of(child) == path)

    def shown(self, path: str, *, depth: int = 0) -> dict[str, Any]:
        """Return a node as responses show it, with ``depth`` levels of children."""
        node = self.nodes[path]
        shown: dict[str, Any] = {"key": path}
        if node.is_dir:
            shown["dir"] = True
            children = [
                self.shown(child, depth=depth - 1) for child in self.children(path) if _is_visible(child)
            ]
            if depth and children:
                shown["nodes"] = children
        else:
            shown["value"] = node.value
        return shown | {"modifiedIndex": node.modified, "createdIndex": node.created}

    def _ancestor_error(self, path: str) -> int:
        """Return the error code if an ancestor of the path is a file, otherwise 0."""
        while path != self.root:
            path = _parent_of(path)
            if path in self.nodes and not self.nodes[path].is_dir:
                return _NOT_DIR
        return 0

    def expect_error(self, reply: V2Reply, code: int, what: str) -> None:
        self.feature.check_equal(f"the error code of {what}", reply.body.get("errorCode"), code)

    def check_change(self, reply: V2Reply, action: str, path: str, prev_node: dict[str, Any] | None) -> None:
        """Check that a change has the highest index so far and reports the node's new and previous state."""
        self.feature.check(reply.index > self.index, f"index {reply.index} came after {self.index}")
        self.index = reply.index
        expected: dict[str, Any] = {"action": action, "node": self.shown(path)}
        if prev_node is not None:
            expected["prevNode"] = prev_node
        self.feature.check_equal(f"{action} {path}", reply.body, expected)
        self.responses.append(reply.body)

    # -- steps ------------------------------------------------------------------------------------

    async def step(self) -> None:
        """Send one random request for a path that may or may not exist."""
        relative_path = self._random_path().removeprefix(self.root)
        match self.rng.randrange(9):
            case 0 | 1 | 2:
                await self.put(relative_path, self._unique_value())
            case 3:
                await self.put(relative_path, value=None)
            case 4:
                await self.compare_and_swap(relative_path)
            case 5:
                await self.remove(
                    relative_path, self.rng.choice(({}, {}, {"dir": "true"}, {"recursive": "true"}))
                )
            case 6:
                action = self.post if self.rng.random() < 0.7 else self.wait_for
                await action(relative_path)
            case 7:
                await self.watch_parent_removal()
            case _:
                await self.verify()

    def _random_path(self) -> str:
        """Return the path of an existing node, or a random one that is 1 or 2 levels below the root."""
        depth = self.rng.choice((1, 1, 2))
        names = [self.rng.choice("abc") for _ in range(depth)]
        if self.rng.random() < 0.1:
            names[-1] = f"_{names[-1]}"  # a hidden node
        if self.nodes and self.rng.random() < 0.5:
            return self.rng.choice(sorted(self.nodes))
        return "/".join((self.root, *names))

    def _unique_value(self) -> str:
        self.serial += 1
        return str(self.serial)

    async def put(self, relative_path: str, value: str | None) -> None:
        """Set a file, or create a directory if ``value`` is None, with or without ``prevExist``."""
        path = self.root + relative_path
        prev_exist = self.rng.choice(("", "", "true", "false")) if relative_path else "false"
        fields: dict[str, str | int] = {"dir": "true"} if value is None else {"value": value}
        if prev_exist:
            fields["prevExist"] = prev_exist
        reply = await self.request("PUT", path, **fields)
        what = f"PUT {path} {fields}"
        error_code = self._put_error(path, value, prev_exist)
        if error_code:
            self.expect_error(reply, error_code, what)
            return
        old = self.nodes.get(path)
        prev_node = None if old is None else self.shown(path)
        self._apply_put(path, value, reply.index, is_update=prev_exist == "true")
        self.feature.check_equal(f"the status of {what}", reply.status, 201 if old is None else 200)
        self.check_change(reply, _PUT_ACTIONS[prev_exist], path, prev_node)
        if old is not None and old.is_dir:  # for a directory, etcd reports a new index but stores the old one
            self.nodes[path] = old

    def _apply_put(self, path: str, value: str | None, index: int, *, is_update: bool) -> None:
        """Model a successful PUT. An update keeps the node's created index, and whether it is a directory."""
        self._create_parents(path, index)
        if not is_update:
            self.nodes[path] = _FileOrDirectory(value, created=index, modified=index)
            return
        old = self.nodes[path]
        new_value = None if old.is_dir else (value or "")
        self.nodes[path] = _FileOrDirectory(new_value, created=old.created, modified=index)

    def _put_error(self, path: str, value: str | None, prev_exist: str) -> int:
        """Return the error code that a PUT must get, or 0 if it must succeed."""
        node = self.nodes.get(path)
        is_update = prev_exist == "true"
        if node is None:
            return self._ancestor_error(path) or (_NOT_FOUND if is_update else 0)
        if prev_exist == "false":
            return _EXISTS
        # Only an update without a value may have a directory as its target.
        if node.is_dir and (not is_update or value):
            return _NOT_FILE
        return 0

    def _create_parents(self, path: str, index: int) -> None:
        """Model the implicit creation of parent directories."""
        parent = _parent_of(path)
        while parent not in self.nodes and parent.startswith(self.root):
            self.nodes[parent] = _FileOrDirectory(None, index, index)
            parent = _parent_of(parent)

    def _remove_subtree(self, path: str) -> None:
        """Remove a node and all nodes below it from the model."""
        for other in list(self.nodes):
            if other == path or other.startswith(f"{path}/"):
                del self.nodes[other]

    async def compare_and_swap(self, relative_path: str) -> None:
        """Set or delete a file, conditional on its value or index."""
        path = self.root + relative_path
        node = self.nodes.get(path)
        must_match = self.rng.random() < 0.7
        by_index = self.rng.random() < 0.5
        deletes = self.rng.random() < 0.3
        fields: dict[str, str | int]
        if by_index:
            fields = {"prevIndex": node.modified if node and must_match else _OTHER_INDEX}
        elif must_match and node is not None and node.value:
            fields = {"prevValue": node.value}
        else:  # an empty ``prevValue`` is not a condition, so an empty file cannot match either
            must_match = False
            fields = {"prevValue": "never"}
        new_value = self._unique_value()
        if deletes:
            reply = await self.request("DELETE", path, **fields)
        else:
            reply = await self.request("PUT", path, **fields, value=new_value)
        what = f"compare {path} {fields}"
        if node is None:
            return self.expect_error(reply, self._ancestor_error(path) or _NOT_FOUND, what)
        if node.is_dir:
            return self.expect_error(reply, _NOT_FILE, what)
        if not must_match:
            return self.expect_error(reply, _COMPARE_FAILED, what)
        prev_node = self.shown(path)
        if deletes:
            self._check_deletion(reply, "compareAndDelete", path, prev_node)
        else:
            self.nodes[path] = _FileOrDirectory(new_value, node.created, reply.index)
            self.check_change(reply, "compareAndSwap", path, prev_node)

    def _check_deletion(self, reply: V2Reply, action: str, path: str, prev_node: dict[str, Any]) -> None:
        """Check the response to a deletion, which shows the node without its value, and update the model."""
        old = self.nodes[path]
        self.nodes[path] = _FileOrDirectory(old.value, old.created, reply.index)
        expected = self.shown(path)
        expected.pop("value", None)
        self._remove_subtree(path)
        self.feature.check_equal(
            f"{action} {path}", reply.body, {"action": action, "node": expected, "prevNode": prev_node}
        )
        self.feature.check(reply.index > self.index, f"index {reply.index} came after {self.index}")
        self.index = reply.index
        self.responses.append(reply.body)

    async def remove(self, relative_path: str, fields: dict[str, str]) -> None:
        """Delete a file, an empty directory, or a directory recursively."""
        path = self.root + relative_path
        if not relative_path and "recursive" not in fields:  # only a recursive request may target the root
            return
        reply = await self.request("DELETE", path, **fields)
        node = self.nodes.get(path)
        what = f"DELETE {path} {fields}"
        if node is None:
            return self.expect_error(reply, self._ancestor_error(path) or _NOT_FOUND, what)
        if node.is_dir and not fields:
            return self.expect_error(reply, _NOT_FILE, what)
        if node.is_dir and "dir" in fields and self.children(path):
            return self.expect_error(reply, _NOT_EMPTY, what)
        self._check_deletion(reply, "delete", path, self.shown(path))

    async def post(self, relative_path: str) -> None:
        """Add an in-order key to a directory. Its name is its index."""
        path = self.root + relative_path
        value = self._unique_value()
        reply = await self.request("POST", path, value=value)
        node = self.nodes.get(path)
        is_file = node is not None and not node.is_dir
        if is_file or self._ancestor_error(path):
            return self.expect_error(reply, _NOT_DIR, f"POST {path}")
        name = f"{path}/{reply.index:020}"
        self._create_parents(name, reply.index)
        self.nodes[name] = _FileOrDirectory(value, reply.index, reply.index)
        self.check_change(reply, "create", name, prev_node=None)

    # -- verification -----------------------------------------------------------------------------

    async def verify(self) -> None:
        """Verify the whole tree with a sorted recursive read."""
        if self.root not in self.nodes:
            raise Indeterminate("the iteration has deleted its directory")
        reply = await self.request("GET", self.root, recursive="true", sorted="true", quorum="true")
        self.feature.check_equal(
            "everything", reply.body, {"action": "get", "node": self.shown(self.root, depth=99)}
        )

    async def watch_parent_removal(self) -> None:
        """Check that a watch on a key fires when its parent directory is deleted or expires."""
        relative_path = f"/d{self._unique_value()}"
        path = self.root + relative_path
        await self.put(f"{relative_path}/key", self._unique_value())
        if path not in self.nodes:
            return  # the root was deleted and could not be re-created this way
        expires = self.rng.random() < 0.5
        async with self.open_watch(f"{path}/key", waitIndex=self.index + 1) as waiting:
            if expires:
                reply = await self.request("PUT", path, dir="true", prevExist="true", ttl=1)
                self.feature.check_equal("the status of a new TTL", reply.status, 200)
                self.responses.append(reply.body)
            else:
                await self.remove(relative_path, {"recursive": "true"})
            event = await self.feature.expect_ok("told", partial(self._next_event, waiting), key=path)
        if event is None:
            raise Indeterminate("the member installed a snapshot and closed its watches")
        if expires:
            self._check_expiry(path, event.body)
        else:
            self.feature.check_equal(
                "the event of a watch below the directory", event.body, self.responses[-1]
            )

    async def _next_event(self, waiting: V2Client) -> V2Reply | None:
        """Return the next event, or None if the member has closed the watch. After healing, one is due."""
        with self.feature.clock.timeout(_LAST_SECONDS if self.feature.is_final else CALL_SECONDS) as scope:
            event = await waiting.next()
        if scope.cancelled_caught:
            text = "a watch missed the removal of its parent directory"
            self.feature.check(not self.feature.is_final, text)
            raise OutcomeUnknown("timed out waiting for an event")
        return event

    def _check_expiry(self, path: str, change: dict[str, Any]) -> None:
        """Check the expiry event of a directory and update the model."""
        node = change["node"]
        self.feature.check_equal(
            "the expiry event", (change["action"], node["key"], node.get("dir")), ("expire", path, True)
        )
        self.feature.check(
            _index_of(change) > _index_of(self.responses[-1]), f"{change} came after {self.responses[-1]}"
        )
        self.index = _index_of(change)
        self.responses.append(change)
        self._remove_subtree(path)

    async def wait_for(self, relative_path: str) -> None:
        """Check that a watch on one member sees a change made through any member."""
        earlier_changes = len(self.responses)
        async with self.open_watch(self.root, recursive="true") as waiting:
            await self.put(relative_path, self._unique_value())
            # No event is due if the put was rejected, or if its key is hidden.
            if len(self.responses) == earlier_changes or not _is_watchable(self.responses[-1]):
                return
            event = await self.feature.expect_ok(
                "told", partial(self.with_timeout, waiting.next), key=self.root
            )
        if event is None:
            raise Indeterminate("the member installed a snapshot and closed its watches")
        # The event must be the first change after the index at which the watch started (``event.index``).
        # That may be an earlier change than this put, if the watch's member was behind.
        newer = (
            change for change in self.responses if _is_watchable(change) and _index_of(change) > event.index
        )
        self.feature.check_equal("the watch event", event.body, next(newer, None))

    async def verify_events(self) -> None:
        """Check that each visible change is replayed once and in order, from the oldest retained one."""
        next_index = 0  # where the watch resumes; 0: at the next change itself
        for change in self.responses:
            if not _is_watchable(change):
                continue
            index = _index_of(change)
            reply = await self.request(
                "GET", self.root, wait="true", recursive="true", waitIndex=next_index or index
            )
            if reply.body.get("errorCode") == _INDEX_CLEARED:
                next_index = 0  # the next one may still be retained
                continue
            self.feature.check_equal(f"the change after index {next_index}", reply.body, change)
            next_index = index + 1


def _parent_of(path: str) -> str:
    return path.rpartition("/")[0]


def _is_visible(path: str) -> bool:
    return not path.rpartition("/")[2].startswith("_")


def _is_watchable(change: dict[str, Any]) -> bool:
    """Return whether a recursive watch sees the change: neither its node nor an ancestor is hidden."""
    return "/_" not in change["node"]["key"]


def _index_of(change: dict[str, Any]) -> int:
    index: int = change["node"]["modifiedIndex"]
    return index
