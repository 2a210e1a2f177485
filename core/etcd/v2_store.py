"""Recover the v2 store from an etcd data directory: the last ``.snap`` file plus the log after it.

etcd holds this store in memory and periodically writes it as JSON to ``snap/TERM-INDEX.snap``; later changes
exist only in the log. The tree has the members under ``/0``, the keys under ``/1``, and
users and roles under ``/2``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from operator import itemgetter
from typing import Final

import google_crc32c
import msgspec
from google.protobuf.message import DecodeError

from ..command import Command, encode_command
from ..errors import Corruption
from ..v2.errors import V2Error
from ..v2.store import V2Store
from ..v2.timestamps import format_timestamp, parse_timestamp
from ..v2.tree import Tree
from ..v2.values import Expiry, Node, Write
from ..wire.proto import stored_pb2 as stored
from .schema import StoredMember

_KEYS: Final = "/1"
_USERS: Final = "/2"


class _EncodedNode(msgspec.Struct):
    """A node in etcd's encoding; a node without ``Children`` is a file."""

    Path: str
    CreatedIndex: int = 0
    ModifiedIndex: int = 0
    ExpireTime: str = ""
    Value: str = ""
    Children: dict[str, _EncodedNode] | None = None


class _Store(msgspec.Struct):
    Root: _EncodedNode
    CurrentIndex: int


class _RaftAttributes(msgspec.Struct):
    peerURLs: tuple[str, ...] | None = None
    isLearner: bool = False


class SnapMembers(msgspec.Struct, frozen=True):
    """The membership in a ``.snap`` file, after the entry with ``index`` and ``term``."""

    index: int
    term: int
    members: list[StoredMember]  # as etcd lists them, without names and client URLs
    learners: set[int]  # according to Raft's configuration
    removed: set[int]


def _decode_file(data: bytes) -> tuple[stored.SnapMetadata, _Store]:
    try:
        file = stored.SnapFile.FromString(data)
        if google_crc32c.value(file.data) != file.crc:
            raise Corruption("checksum mismatch in etcd's snapshot")
        snapshot = stored.SnapData.FromString(file.data)
        return snapshot.metadata, msgspec.json.decode(snapshot.data, type=_Store)
    except (DecodeError, msgspec.MsgspecError) as problem:
        raise Corruption(f"etcd's snapshot cannot be read: {problem}") from problem


def read_members(data: bytes) -> SnapMembers:
    """Read the membership in a ``.snap`` file.

    Raises:
        Corruption: the file is corrupt.
    """
    metadata, etcd_store = _decode_file(data)
    members = []
    try:
        for name, node in _children_at(etcd_store.Root, "0", "members").items():
            encoded = _children_at(node)["raftAttributes"].Value
            attributes = msgspec.json.decode(encoded, type=_RaftAttributes)
            members.append(
                StoredMember(id=int(name, 16), peer_urls=attributes.peerURLs, is_learner=attributes.isLearner)
            )
        removed = {int(name, 16) for name in _children_at(etcd_store.Root, "0", "removed_members")}
    except (KeyError, ValueError) as problem:
        raise Corruption(f"etcd's snapshot has an invalid member: {problem}") from problem
    return SnapMembers(metadata.index, metadata.term, members, set(metadata.conf_state.learners), removed)


def _children_at(node: _EncodedNode, *path: str) -> dict[str, _EncodedNode]:
    """Return the children of the directory at ``path`` below ``node``. A missing directory has none."""
    children = node.Children or {}
    for name in path:
        if name not in children:
            return {}
        children = children[name].Children or {}
    return children


def read_store(data: bytes) -> tuple[int, V2Store]:
    """Read a ``.snap`` file; return its last log index and the store.

    Raises:
        Corruption: the file is corrupt.
    """
    metadata, etcd_store = _decode_file(data)
    store = V2Store()
    top_level = etcd_store.Root.Children or {}
    if "1" in top_level:  # keys lose their prefix "/1"
        _load_subtree(store.tree, top_level["1"], prefix_length=len(_KEYS))
    if "2" in top_level:  # users and roles keep their prefix "/2"
        _load_subtree(store.secrets, top_level["2"], prefix_length=0)
    store.count(etcd_store.CurrentIndex)
    # etcd's event history is not converted, so a watch can start only after this index.
    store.known_from = etcd_store.CurrentIndex + 1
    return metadata.index, store


def _load_subtree(tree: Tree, top: _EncodedNode, prefix_length: int) -> None:
    """Load the result of ``_subtree_nodes`` into ``tree``."""
    for node in _subtree_nodes(top, prefix_length):
        tree.load(node)
        tree.touched[node.key] = None  # no backend has the node yet


def _subtree_nodes(top: _EncodedNode, prefix_length: int) -> Iterator[Node]:
    """Yield the nodes of a subtree, with the first ``prefix_length`` characters of each path removed."""
    unvisited = [top]
    while unvisited:
        node = unvisited.pop()
        expires_at = parse_timestamp(node.ExpireTime) if node.ExpireTime else 0
        is_dir = node.Children is not None
        yield Node(
            key=node.Path[prefix_length:],
            value=None if is_dir else node.Value,
            dir=is_dir,
            expiration=format_timestamp(expires_at) if expires_at > 0 else None,
            modified=node.ModifiedIndex,
            created=node.CreatedIndex,
        )
        unvisited += (node.Children or {}).values()


def apply_v2(store: V2Store, data: bytes) -> None:
    """Apply an entry of etcd's log to the store. v3 entries are ignored."""
    request = _decode_request(data)
    if request is None:
        return
    if request.method == "SYNC":  # expires the nodes whose TTL has ended by ``request.time``
        expired = [
            (path, expires_at)
            for path, expires_at in store.tree.expirations.items()
            if expires_at <= request.time
        ]
        expired.sort(key=itemgetter(1, 0))  # by expiration time, then by path
        store.expire(msgspec.msgpack.encode(Expiry(request.time, tuple(expired))))
        return
    write = _as_write(request)
    if write is None:
        if request.method == "PUT":  # a member publishes its attributes, which takes an index
            store.count(1)
        return
    with suppress(V2Error):  # etcd rejected it too
        store.write(msgspec.msgpack.encode(write))


def v2_command(data: bytes) -> bytes:
    """Convert a v2 entry of etcd's log to a Tercet command; return b"" if it has no effect."""
    request = _decode_request(data)
    write = _as_write(request) if request is not None else None
    return b"" if write is None else encode_command(Command.V2_WRITE, 0, 0, msgspec.msgpack.encode(write))


def _decode_request(data: bytes) -> stored.V2Request | None:
    """Decode the v2 request in an entry; return None for any other entry."""
    try:
        request = stored.V2Request.FromString(data)
    except DecodeError:
        return None
    return request if request.method in ("PUT", "POST", "DELETE", "SYNC") else None


def _as_write(request: stored.V2Request) -> Write | None:
    """Convert a v2 request to a ``Write``; return None unless it concerns keys or users."""
    if request.method == "SYNC":
        return None
    path = request.path.rstrip("/")
    is_auth_change = _is_within(path, _USERS)
    if not is_auth_change and not _is_within(path, _KEYS):
        return None
    return Write(
        method=request.method,
        path=path if is_auth_change else (path[len(_KEYS) :] or "/"),
        # etcd logs the expiration time itself, so express it as a TTL of 0 at that time.
        now=request.expiration or 0,
        ttl=0 if request.expiration else None,
        value=request.val,
        dir=request.dir,
        recursive=request.recursive,
        prev_exist=request.prev_exist if request.HasField("prev_exist") else None,
        prev_value=request.prev_value,
        prev_index=request.prev_index,
        refresh=request.refresh,
        secret=is_auth_change,
    )


def _is_within(path: str, directory: str) -> bool:
    """Return whether ``path`` is ``directory`` or one of its descendants."""
    return path == directory or path.startswith(f"{directory}/")
