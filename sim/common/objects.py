"""The objects that violations and events are about, such as keys, leases and log entries.

A violation names its objects, and every event lists those that it touches. ``sim.story`` joins the two.
"""

from __future__ import annotations

from enum import StrEnum
from functools import cache
from typing import Final, NamedTuple

from .characters import quoted_unless_plain

_NO_END: Final = "\0"  # as in etcd: a range with this end has all keys from its start on


class ObjectKind(StrEnum):
    """The kinds of object. ``ObjectId`` has a constructor for each."""

    KEY = "key"
    LEASE = "lease"
    TOKEN = "token"
    USER = "user"
    ROLE = "role"
    WATCH = "watch"
    REVISION = "revision"
    ENTRY = "entry"
    MACHINE = "state machine"
    ROW = "row"
    TIMER = "timer"
    TASK = "task"
    SESSION = "session"
    CLIENT = "client"
    COMPONENT = "component"
    FILE = "file"
    LOCK = "lock"
    TABLE = "table"
    TRANSACTION = "tx"
    REDIS_KEY = "Redis key"
    PATH = "HTTP path"
    VALUE = "value"


class Component(StrEnum):
    """The parts of a member or a client. A report uses the value as the name."""

    ELECTION = "election"  # terms, roles, votes, and promises not to vote
    REPLICATION = "replication"  # where entries are appended, deleted, made durable and committed
    READS = "reads"  # ReadIndex and the leader lease
    PROPOSALS = "proposals"
    SNAPSHOTS = "snapshots"
    MEMBERSHIP = "membership"
    PEERS = "peers"  # the connections and calls between members
    STORAGE = "storage"  # the WAL, the backend, defragmentation, and recovery from them
    COMPACTION = "compaction"
    LEASES = "lease expiry"
    WATCHES = "watches"
    AUTH = "auth"
    ALARMS = "alarms"  # also the corruption check
    MACHINES = "state machines"
    V2 = "v2 store"
    SERVER = "server"  # the connections and requests of clients
    CLIENT = "client library"


#: The prefixes of the names of each component's modules, without "tercet.". The longest prefix decides.
_MODULES: Final = {
    Component.ELECTION: "core.raft.election core.raft.transfer net.replica.leader_change "
                        "net.startup.vote_promise",
    Component.REPLICATION: "core.raft net.replica",
    Component.READS: "core.raft.leader_lease core.raft.read net.replica.read_index net.server.read_scheduler",
    Component.PROPOSALS: "core.raft.proposals net.replica.requests net.replica.pending "
                         "net.replica.proposal_queue net.server.services.write_",
    Component.SNAPSHOTS: "core.raft.snapshot net.peers.snapshot",
    Component.MEMBERSHIP: "core.members core.raft.confchange core.raft.membership "
                          "net.server.services.cluster net.membership.auto_promote",
    Component.PEERS: "net.connections.channel net.replica.peer_calls net.peers "
                     "net.server.services.leader_forwarding",
    Component.STORAGE: "core.mvcc core.wal net.replica.persist net.server.services.maintenance "
                       "net.startup.recovery net.startup.replay net.storage",
    Component.COMPACTION: "net.background.compactor",
    Component.LEASES: "core.lease net.background.lease_expiry net.server.services.lease "
                      "net.server.services.renewals",
    Component.WATCHES: "core.mvcc.watch_index net.server.fanout net.server.services.watch",
    Component.AUTH: "core.auth net.server.auth net.server.services.auth",
    Component.ALARMS: "core.alarms core.state_hash net.background.corruption_check net.storage.quota",
    Component.MACHINES: "core.group core.machine_rows net.server.machines net.server.services.machine_ "
                        "net.server.services.state_machines net.statemachine net.values",
    Component.V2: "core.v2 net.background.v2_expiry net.server.v2",
    Component.CLIENT: "net.client",
}  # fmt: skip


@cache
def component_of_module(module: str) -> Component:
    """Return the component of a module such as "tercet.net.storage.wal". The default is ``SERVER``."""
    matches = [
        (len(prefix), component)
        for component, prefixes in _MODULES.items()
        for prefix in prefixes.split()
        if module.startswith(f"tercet.{prefix}")
    ]
    _, component = max(matches, default=(0, Component.SERVER))
    return component


def key_text(key: bytes | str) -> str:
    """Return a key as histories and events have it: as UTF-8, with escapes for other bytes."""
    return key if isinstance(key, str) else key.decode("utf-8", "backslashreplace")


def is_user_data(group: str) -> bool:
    """Return whether a group of rows holds the fields or a table of a state machine, and no bookkeeping."""
    return not group.startswith("*") and "/" not in group


class ObjectId(NamedTuple):
    """Identifies an object within one run. Use the constructors, so that equal objects get equal IDs.

    Attributes:
        end: For keys and watches, the exclusive end of the range, as in etcd. "" means a single key.
        host: The member, client, state machine or block that has the object. "" means any.
    """

    kind: ObjectKind
    name: str
    end: str = ""
    host: str = ""

    @classmethod
    def key(cls, key: bytes | str, range_end: bytes | str = "") -> ObjectId:
        """A key or a range of keys. A path of the v2 API is a key too."""
        return cls(ObjectKind.KEY, key_text(key), key_text(range_end))

    @classmethod
    def prefix(cls, prefix: bytes | str) -> ObjectId:
        """All keys that begin with ``prefix``, which must not be empty."""
        start = key_text(prefix)
        return cls.key(start, start[:-1] + chr(ord(start[-1]) + 1))

    @classmethod
    def watch(cls, client: str, key: bytes | str, range_end: bytes | str = "") -> ObjectId:
        """The watches of the host ``client`` on exactly this range, including those that resume it."""
        return cls(ObjectKind.WATCH, key_text(key), key_text(range_end), client)

    @classmethod
    def watch_of_range(cls, start: bytes, end: bytes | None) -> ObjectId:
        """The watches of any client on the keys in [start, end). None means that there is no end."""
        if end == start + b"\0":
            return cls.watch("", start)
        return cls.watch("", start, _NO_END if end is None else end)

    @classmethod
    def lease(cls, lease_id: int) -> ObjectId:
        """A lease."""
        return cls(ObjectKind.LEASE, str(lease_id))

    @classmethod
    def token(cls, token: str) -> ObjectId:
        """An auth token."""
        return cls(ObjectKind.TOKEN, token)

    @classmethod
    def user(cls, name: str) -> ObjectId:
        """A user of the auth store."""
        return cls(ObjectKind.USER, name)

    @classmethod
    def role(cls, name: str) -> ObjectId:
        """A role of the auth store."""
        return cls(ObjectKind.ROLE, name)

    @classmethod
    def revision(cls, revision: int) -> ObjectId:
        """A revision of the key-value store."""
        return cls(ObjectKind.REVISION, str(revision))

    @classmethod
    def entry(cls, index: int) -> ObjectId:
        """All entries that any member has had at this log index."""
        return cls(ObjectKind.ENTRY, str(index))

    @classmethod
    def machine(cls, name: str) -> ObjectId:
        """A user's state machine."""
        return cls(ObjectKind.MACHINE, name)

    @classmethod
    def row(cls, group: str, key: bytes) -> ObjectId:
        """A row of a state machine, by its group and its encoded key (``core.machine_rows``).

        It is named as in its class: ``hall.seats['A1']`` or ``counter.total``.
        """
        # Imported here, because the model checker needs this module, but none of ``net``.
        from tercet.net.statemachine.rows.table_keys import decode_key

        # Such a group has the fields of a state machine, and the key is a field's name.
        if is_user_data(group) and "." not in group:
            return cls(ObjectKind.ROW, f"{group}.{key_text(key)}")
        try:
            decoded = decode_key(key) if is_user_data(group) else key_text(key)
        except Exception:  # a failing run may store anything, and its report must survive that
            decoded = key_text(key)
        return cls(ObjectKind.ROW, f"{group}[{decoded!r}]")

    @classmethod
    def timer(cls, machine: str, name: str) -> ObjectId:
        """The timers of a state machine with this name."""
        return cls(ObjectKind.TIMER, name, host=machine)

    @classmethod
    def session(cls, session_id: int) -> ObjectId:
        """A client's session with a state machine."""
        return cls(ObjectKind.SESSION, str(session_id))

    @classmethod
    def client(cls, host: str, name: str = "") -> ObjectId:
        """The calls that the workload or program ``name`` makes on ``host``. "" is the main workload."""
        return cls(ObjectKind.CLIENT, name, host=host)

    @classmethod
    def component(cls, component: Component, host: str = "") -> ObjectId:
        """A component on one host or, without ``host``, on all."""
        return cls(ObjectKind.COMPONENT, component.value, host=host)

    def on_host(self, host: str) -> ObjectId:
        """Return a component that has no host as that of ``host``, and any other object as it is."""
        return self._replace(host=host) if self.kind == ObjectKind.COMPONENT and not self.host else self

    @classmethod
    def task(cls, block: str, key: str) -> ObjectId:
        """All runs of the task of a key in a block of ``spread`` or in a job table, on any node."""
        return cls(ObjectKind.TASK, key, host=block)

    @classmethod
    def file(cls, host: str, name: str) -> ObjectId:
        """The files of a host that have this name, in any directory."""
        return cls(ObjectKind.FILE, name, host=host)

    @classmethod
    def lock(cls, name: str, host: str = "") -> ObjectId:
        """A lock of a program. ``host`` has the file, the threads or the server; "" means the cluster."""
        return cls(ObjectKind.LOCK, name, host=host)

    @classmethod
    def table(cls, name: str) -> ObjectId:
        """An SQL table."""
        return cls(ObjectKind.TABLE, name.lower())

    @classmethod
    def transaction(cls, number: int) -> ObjectId:
        """An SQL transaction, by its number in the report."""
        return cls(ObjectKind.TRANSACTION, str(number))

    @classmethod
    def redis_key(cls, pattern: str) -> ObjectId:
        """The keys of Redis that match a pattern, which has "#" for each ID."""
        return cls(ObjectKind.REDIS_KEY, pattern)

    @classmethod
    def path(cls, pattern: str) -> ObjectId:
        """The paths of an HTTP server that match a pattern, which has "#" for each ID."""
        return cls(ObjectKind.PATH, pattern)

    @classmethod
    def value(cls, text: str) -> ObjectId:
        """A value that identifies something in a program, such as the ID of a job or the key of a row."""
        return cls(ObjectKind.VALUE, text)

    def overlaps(self, other: ObjectId) -> bool:
        """Return whether both IDs can mean the same object, or ranges with a common key."""
        if self.kind != other.kind or (self.host and other.host and self.host != other.host):
            return False
        if self.kind != ObjectKind.KEY:
            return (self.name, self.end) == (other.name, other.end)
        return self._contains(other.name) or other._contains(self.name)

    def _contains(self, key: str) -> bool:
        if not self.end:
            return key == self.name
        return self.name <= key and (self.end == _NO_END or key < self.end)

    def __str__(self) -> str:
        """Return text such as "lease 42", "keys a..b" or "election on n2"."""
        name = quoted_unless_plain(self.name)
        if self.end:
            is_prefix = bool(self.name) and self.end == ObjectId.prefix(self.name).end
            end = "" if self.end == _NO_END else quoted_unless_plain(self.end)
            name = f"{name}*" if is_prefix else f"{name}..{end}"
        match self.kind:
            case ObjectKind.COMPONENT:
                return f"{name} on {self.host}" if self.host else name
            case ObjectKind.CLIENT:
                return f"the {name} calls of {self.host}" if name else f"the calls of {self.host}"
            case ObjectKind.WATCH if self.host:
                return f"{self.host}'s watch on {name}"
            case ObjectKind.TASK:
                return f"task {name} of {self.host}"
            case ObjectKind.KEY if self.end:
                return f"keys {name}"
        return f"{self.kind} {name}"
