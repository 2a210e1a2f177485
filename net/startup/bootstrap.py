"""How a member begins: with its own log, as one of the first members, or as one more of a cluster that runs.

With a log on disk the log alone says who we are, and the flags about the cluster's beginning are not looked
at, as in etcd, but for one: to begin a *new* cluster of another token with this data is surely a mistake, and
is refused. Without a log, ``--initial-cluster-state`` decides.

*new*: our id and the cluster's follow from ``--initial-cluster``, and our log begins with one committed entry
for each of the first members, the same on all of them. A member that lost its data directory must not start
so: it has forgotten its votes and the entries it acknowledged, and under its old id it would be counted
again. So before anything is bound or written it asks the others' peer URLs for ``/members``: whoever is
listed with client URLs has published them, so it had started. Others that cannot be reached, or do not
answer in time, are ignored, or no cluster could start at all; one that has itself just restarted may not
have replayed our entry yet.

*existing*: somebody has added us, and drawn our id. The others are asked for ``/members``, and the flags must
list the same peer URLs as they do; ours among them tell our id. We start with nothing and wait for the
leader.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec
import trio

from tercet.core.errors import Rejected
from tercet.core.members import bootstrap_entries
from tercet.core.raft.types import Entry
from tercet.core.wal import HEADER_BYTES, Identity
from tercet.core.wal.format import decode_header

from ..config import CLUSTER_TOKEN, MemberConfig, cluster_id, member_id
from ..dial import Dialer
from ..tls.context import peer_client_tls
from ..world import World
from .peer_members import PATIENT_SECONDS, MemberRow, ask_members
from .url_compare import resolved, same_urls

__all__ = ["AlreadyStarted", "BootstrapError", "BootstrapResult", "keep_token", "plan_start"]

_NOBODY_ANSWERED: Final = (
    "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
)


class BootstrapError(Rejected):
    """A member without data must not start; nothing was bound or written."""


class AlreadyStarted(BootstrapError):
    """It had started before, so its data is lost or elsewhere; ``members`` are those that the others know."""

    def __init__(self, own_id: int, rows: Iterable[MemberRow]) -> None:
        super().__init__(f"member {own_id:x} has already been bootstrapped")
        self.own_id = own_id
        self.members = tuple(row.view() for row in rows)


@dataclass(frozen=True, slots=True)
class BootstrapResult:
    """Who a member is and what it begins with."""

    identity: Identity
    #: What the log of a first member begins with; it is written when the log is empty.
    entries: tuple[Entry, ...] = ()
    #: Whom to dial before the log tells: peer URLs by id, perhaps ourselves among them.
    peer_urls: dict[int, tuple[str, ...]] = field(default_factory=dict)
    #: Names by id, for traces.
    names: tuple[tuple[int, str], ...] = ()


async def plan_start(world: World, config: MemberConfig) -> BootstrapResult:
    """Find out who we are and how to begin; nothing is bound or written.

    Raises:
        BootstrapRefused: another member knows that we had started, or the running cluster does not know us,
            or the data is another cluster's.
        Corruption: the log on disk cannot be read.
        ValueError: the flags contradict themselves.
    """
    identity = _identity_on_disk(world, config.log_folder)
    first = _first_members(config)
    if identity is not None:
        _refuse_other_token(world, config)
        if first is not None and first.identity == identity:
            return first  # perhaps it stopped before its first entries were written
        return BootstrapResult(identity)
    if config.initial_cluster_problem:
        raise ValueError(config.initial_cluster_problem)
    if config.initial_cluster_state == "existing":
        return await _join(world, config)
    if first is None:
        raise ValueError(f'couldn\'t find local name "{config.name}" in the initial cluster configuration')
    await _check_own_urls(world, config)
    await _refuse_second_life(world, config, first.identity.member_id)
    return first


def _first_members(config: MemberConfig) -> BootstrapResult | None:
    """The beginning of a new cluster by the flags; None when they do not name us, or join a running one."""
    rows = config.members()
    own_id = member_id(config.own_peer_urls, config.initial_cluster_token)
    ids = tuple(row[0] for row in rows)
    if own_id not in ids or config.initial_cluster_state == "existing":
        return None
    return BootstrapResult(
        Identity(cluster_id(ids), own_id),
        bootstrap_entries(rows),
        {row[0]: row[2] for row in rows},
        tuple((row[0], row[1]) for row in rows),
    )


async def _check_own_urls(world: World, config: MemberConfig) -> None:
    """What we advertise must be what the first members know of us. Raises ``ValueError``, ``UnknownHost``."""
    advertised, listed = config.initial_advertise_peer_urls, config.own_peer_urls
    if not await same_urls(world, advertised, listed):
        raise ValueError(
            f"--initial-cluster has {','.join(f'{config.name}={url}' for url in listed)} but missing from"
            f" --initial-advertise-peer-urls={','.join(advertised)}"
        )


def _identity_on_disk(world: World, folder: str) -> Identity | None:
    """Whose log the folder holds; None when it holds none."""
    disk = world.disk
    names = [name for name in disk.list(folder) if name.endswith(".wal")] if disk.exists(folder) else []
    if not names:
        return None
    file = disk.open(posixpath.join(folder, names[-1]))
    try:
        return decode_header(names[-1], file.read_at(0, HEADER_BYTES)).identity
    finally:
        file.close()


def keep_token(world: World, config: MemberConfig) -> None:
    """Note at the first start which token this data belongs to."""
    path = _token_path(config)
    if not world.disk.exists(path):
        world.disk.write_atomic(path, config.initial_cluster_token.encode())


def _token_path(config: MemberConfig) -> str:
    return posixpath.join(config.data_dir, "member", "cluster-token")


def _refuse_other_token(world: World, config: MemberConfig) -> None:
    """Who names a token means its cluster; who names none may have left out what only a first start needs."""
    path, token = _token_path(config), config.initial_cluster_token
    if config.initial_cluster_state != "new" or token == CLUSTER_TOKEN or not world.disk.exists(path):
        return
    kept = world.disk.read(path).decode(errors="replace")
    if kept != token:
        raise BootstrapError(
            f'{config.data_dir} holds a member of another cluster: its token is "{kept}", not "{token}". '
            f"Give another --data-dir, or --initial-cluster-token={kept}, or --initial-cluster-state=existing"
        )


async def _refuse_second_life(world: World, config: MemberConfig, own_id: int) -> None:
    known: list[list[MemberRow]] = []
    dialer = Dialer(world, peer_client_tls(config.peer_tls))

    async def ask(urls: tuple[str, ...]) -> None:
        answer = await ask_members(world, dialer, urls)
        if answer is not None and any(row.id == own_id and row.clientURLs for row in answer[1]):
            known.append(answer[1])

    async with trio.open_nursery() as nursery:
        for other, _, urls in config.members():
            if other != own_id:
                nursery.start_soon(ask, urls)
    if known:
        raise AlreadyStarted(own_id, known[0])


async def _join(world: World, config: MemberConfig) -> BootstrapResult:
    """Ask the running cluster who we are."""
    others = {name: urls for name, urls in config.initial_cluster.items() if name != config.name}
    dialer = Dialer(world, peer_client_tls(config.peer_tls))
    peers = sorted(url for urls in others.values() for url in urls)
    answer = await ask_members(world, dialer, peers, PATIENT_SECONDS)
    if answer is None:
        raise BootstrapError(_NOBODY_ANSWERED)
    cluster, rows = answer
    known = {row.id: tuple(row.peerURLs) for row in rows}
    rows, local = await _spelled_alike(world, rows, config)
    reason = _difference(rows, list(local.values()))
    if reason:
        members = " ".join(row.go_text() for row in sorted(rows, key=lambda row: row.id))
        shown = f"{{ClusterID:{cluster:x} Members:[{members}] RemovedMemberIDs:[]}}"
        raise BootstrapError(f"error validating peerURLs {shown}: {reason}")
    by_urls = {tuple(sorted(row.peerURLs)): row for row in rows}
    ours = by_urls[local[config.name]]
    if ours.clientURLs:
        raise AlreadyStarted(ours.id, rows)
    return BootstrapResult(
        Identity(cluster, ours.id),
        peer_urls=known,
        names=tuple(sorted((by_urls[urls].id, name) for name, urls in local.items())),
    )


async def _spelled_alike(
    world: World, rows: list[MemberRow], config: MemberConfig
) -> tuple[list[MemberRow], dict[str, tuple[str, ...]]]:
    """The cluster's rows and the members of the flags, by addresses where the texts alone do not agree."""
    local = {name: tuple(sorted(urls)) for name, urls in config.initial_cluster.items()}
    known = [tuple(sorted(row.peerURLs)) for row in rows]
    if len(known) == len(local) and sorted(known) != sorted(local.values()):
        local = {name: await resolved(world, urls) for name, urls in local.items()}
        rows = [
            msgspec.structs.replace(row, peerURLs=list(await resolved(world, row.peerURLs))) for row in rows
        ]
    return rows, local


def _difference(rows: list[MemberRow], local: list[tuple[str, ...]]) -> str:
    """Why the flags do not describe the running cluster, in etcd's words; "" when they do."""
    if len(rows) != len(local):
        return "member count is unequal"
    for row in rows:
        if tuple(sorted(row.peerURLs)) not in local:
            other = next(urls for urls in local if urls not in [tuple(sorted(r.peerURLs)) for r in rows])
            return (
                f"PeerURLs: no match found for existing member ({row.id:x}, [{' '.join(row.peerURLs)}]), "
                f'last resolver error (resolved urls: "{row.peerURLs[0]}" != "{other[0]}")'
            )
    return ""
