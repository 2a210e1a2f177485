"""Find the place of a member with etcd's flags: by bootstrapping a new cluster, or by joining one.

A member with a WAL keeps its identity and, as in etcd, ignores the bootstrap flags. Without a WAL,
``--initial-cluster-state`` decides.

"new": The member and cluster IDs are derived from ``--initial-cluster``. The log starts with one committed
entry per initial member, identical on all members. A member that lost its data directory must not start this
way: it has forgotten its votes and acknowledged entries but would count toward quorums under its old ID.
Before binding or writing anything, it therefore fetches ``/members`` from its peers; a member listed with
client URLs has started before. The check is best effort: unreachable or slow peers are ignored (otherwise no
cluster could bootstrap), and a peer that just restarted may not have replayed the entry yet. Once the check
has failed, ``net.membership.exclusion`` keeps the member from starting without a peer's help.

"existing": The member was added with a random ID. It fetches a peer's report, verifies that the
flags list the same peer URLs, and finds its ID by its own URLs. It starts with an empty log and waits for the
leader.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
import trio

from tercet.core.errors import Rejected
from tercet.core.incarnation import NO_INCARNATION
from tercet.core.lifecycle import NodeReport
from tercet.core.members import MemberView, bootstrap_entries
from tercet.core.wal import Identity
from tercet.core.wire.peer import HTTP_PEER, HttpPeer, PeerProtocolError

from ..common.safeguards import Safeguard
from ..config.member_config import MemberConfig, cluster_id, member_id
from ..connections.dial import Dialer
from ..startup.recovery import BootstrapResult
from ..startup.url_compare import resolve_urls, same_urls
from ..tls.context import peer_client_tls
from ..world import World
from .peer_members import FETCH_SECONDS, fetch_members, fetch_report

_NO_PEER_RESPONDED: Final = (
    "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
)


class BootstrapError(Rejected):
    """The member must not start with this data and these flags. Its data is unchanged."""


class AlreadyStarted(BootstrapError):
    """The member has started before, so its data is lost or elsewhere. ``members`` is the peers' view."""

    def __init__(self, own_id: int, members: Iterable[MemberView]) -> None:
        super().__init__(f"member {own_id:x} has already been bootstrapped")
        self.own_id = own_id
        self.members = tuple(members)


def plan_restart(config: MemberConfig, identity: Identity) -> BootstrapResult:
    """Return the start of a member whose WAL has ``identity``."""
    new_cluster = None if config.peers else _plan_new_cluster(config)
    if new_cluster is not None and new_cluster.identity == identity:
        return new_cluster  # it may have crashed before writing the bootstrap entries
    return BootstrapResult(identity)


async def plan_first_start(world: World, config: MemberConfig) -> BootstrapResult:
    """Determine a new member's identity and initial state without binding or writing anything.

    Raises:
        BootstrapError: A peer reports that this member has started before, or the running cluster does not
            know this member or does not run Tercet.
        ValueError: The flags are inconsistent.
    """
    if config.initial_cluster_problem:
        raise ValueError(config.initial_cluster_problem)
    if config.initial_cluster_state == "existing":
        return await _join(world, config)
    new_cluster = _plan_new_cluster(config)
    if new_cluster is None:
        raise ValueError(f'couldn\'t find local name "{config.name}" in the initial cluster configuration')
    await _check_own_urls(world, config)
    # An operator rebuilds a cluster in place with a new token, one member at a time, as etcd allows.
    while old_urls := await _check_not_bootstrapped(world, config, new_cluster.identity):
        world.probe.log(
            "warn",
            "waiting for the previous cluster at these addresses to stop (cluster ID mismatch)",
            peers=",".join(old_urls),
            remedy="stop them; or, to join them, remove this member there and add it again",
        )
        await world.clock.sleep(_best_effort_seconds(config))
    return new_cluster


def _plan_new_cluster(config: MemberConfig) -> BootstrapResult | None:
    """Return the new cluster's initial state, or None if the flags omit this member or say "existing"."""
    rows = config.members()
    own_id = member_id(config.own_peer_urls, config.initial_cluster_token)
    ids = tuple(member for member, _, _ in rows)
    if own_id not in ids or config.initial_cluster_state == "existing":
        return None
    return BootstrapResult(
        identity=Identity(cluster_id(ids), own_id),
        entries=bootstrap_entries(rows),
        peer_urls={member: urls for member, _, urls in rows},
        names=tuple((member, name) for member, name, _ in rows),
    )


async def _check_own_urls(world: World, config: MemberConfig) -> None:
    """Check the advertised peer URLs against ``--initial-cluster``.

    Raises ``ValueError`` or ``UnknownHost``.
    """
    advertised = config.initial_advertise_peer_urls
    listed = config.own_peer_urls
    if not await same_urls(world, advertised, listed):
        raise ValueError(
            f"--initial-cluster has {','.join(f'{config.name}={url}' for url in listed)} but missing from"
            f" --initial-advertise-peer-urls={','.join(advertised)}"
        )


def _best_effort_seconds(config: MemberConfig) -> float:
    """Return the seconds for a best-effort request: one peer timeout each to dial and to respond."""
    return 2 * config.peer_timeout


async def _check_not_bootstrapped(world: World, config: MemberConfig, identity: Identity) -> list[str]:
    """Query all peers before a bootstrap. Return the URLs of those in another cluster that has our address.

    Raises:
        AlreadyStarted: One of them lists client URLs for this member.
        BootstrapError: One of them belongs to another cluster, which does not have our address.
    """
    own_id = identity.member_id
    foreign_urls: list[str] = []
    old_urls: list[str] = []
    evidence: list[list[MemberView]] = []  # the member lists in which it has started
    dialer = Dialer(world, peer_client_tls(config.peer_tls))

    async def query(urls: tuple[str, ...]) -> None:
        """Add one peer's response to the list that it belongs in, if any."""
        response = await fetch_members(world, dialer, urls, _best_effort_seconds(config))
        if response is None:
            return
        started_ids = {row.id for row in response.rows if row.client_urls}
        if own_id in started_ids:
            evidence.append(response.rows)
        # A peer with mistyped flags has another cluster ID too, but it has never had a quorum.
        elif (started_ids or response.incarnation.id) and response.cluster_id != identity.cluster_id:
            if any(url in config.own_peer_urls for row in response.rows for url in row.peer_urls):
                old_urls.extend(urls)
            else:
                foreign_urls.extend(urls)

    async with trio.open_nursery() as nursery:
        for peer_id, _, urls in config.members():
            if peer_id != own_id:
                nursery.start_soon(query, urls)
    if evidence:
        raise AlreadyStarted(own_id, evidence[0])
    if not Safeguard.OTHER_CLUSTER.is_enabled(world.environment):
        return []
    if foreign_urls:
        raise BootstrapError(
            f"cannot bootstrap a new cluster: {min(foreign_urls)} in --initial-cluster belongs to another "
            f"one (cluster ID mismatch). To join it, run 'etcdctl member add {config.name} "
            f"--peer-urls={','.join(config.own_peer_urls)}' and start with --initial-cluster-state=existing. "
            f"Otherwise correct the list ({Safeguard.OTHER_CLUSTER.override} skips this check)"
        )
    return sorted(old_urls)


async def _join(world: World, config: MemberConfig) -> BootstrapResult:
    """Find this member's identity in the running cluster, by its peer URLs. Raises ``BootstrapError``."""
    cluster = await _fetch_running_cluster(world, config)
    rows, urls_by_name = await _normalize_urls(world, list(cluster.members), config)
    rows_by_urls = {tuple(sorted(row.peer_urls)): row for row in rows}

    # This check comes first: when a member loses its data, its --initial-cluster is often outdated too.
    local_row = rows_by_urls.get(urls_by_name.get(config.name, ()))
    if (
        local_row is not None
        and local_row.client_urls
        and Safeguard.EMPTY_REJOIN.is_enabled(world.environment)
    ):
        raise AlreadyStarted(local_row.id, rows)
    _check_same_members(cluster.cluster_id, rows, list(urls_by_name.values()))

    ids_by_name = {name: rows_by_urls[urls].id for name, urls in urls_by_name.items()}
    return BootstrapResult(
        Identity(cluster.cluster_id, ids_by_name[config.name]),
        # Dial the URLs as the cluster lists them. The resolved ones serve only for the comparison.
        peer_urls={row.id: row.peer_urls for row in cluster.members},
        names=tuple(sorted((member, name) for name, member in ids_by_name.items())),
        incarnation=cluster.claim.incarnation if cluster.claim.is_committed else NO_INCARNATION,
    )


async def _fetch_running_cluster(world: World, config: MemberConfig) -> NodeReport:
    """Fetch the membership from the other members in ``--initial-cluster``.

    Raises:
        BootstrapError: None of them responds, or they do not run Tercet.
    """
    dialer = Dialer(world, peer_client_tls(config.peer_tls))
    problem = _NO_PEER_RESPONDED
    for url in sorted(url for _, name, urls in config.members() if name != config.name for url in urls):
        try:
            with world.clock.timeout(max(FETCH_SECONDS, config.request_timeout)):
                node = await fetch_report(await dialer.dial(url), sender=0)
                if isinstance(node, str):
                    problem = f"cannot join through {url}: {node}"
                elif node.is_running:
                    return node
        except HttpPeer:
            problem = (
                f"cannot join through {url}: {HTTP_PEER}. If the cluster runs etcd, undo the addition with "
                "'etcdctl member remove'"
            )
        except (OSError, PeerProtocolError, msgspec.MsgspecError, trio.ClosedResourceError) as error:
            world.probe.log("debug", "could not get cluster response", url=url, error=str(error))
    raise BootstrapError(problem)


def _check_same_members(remote_cluster_id: int, rows: list[MemberView], local: list[tuple[str, ...]]) -> None:
    """Raise etcd's error unless the cluster's ``rows`` have the peer URLs of the flags (``local``)."""
    mismatch = _describe_mismatch(rows, local)
    if mismatch:
        members = " ".join(_go_text(row) for row in sorted(rows, key=lambda row: row.id))
        cluster_text = f"{{ClusterID:{remote_cluster_id:x} Members:[{members}] RemovedMemberIDs:[]}}"
        raise BootstrapError(f"error validating peerURLs {cluster_text}: {mismatch}")


def _go_text(row: MemberView) -> str:
    """Format a member as Go prints it in etcd's error message."""
    learner = "true" if row.is_learner else "false"
    return (
        f"&{{ID:{row.id:x} RaftAttributes:{{PeerURLs:[{' '.join(row.peer_urls)}] IsLearner:{learner}}}"
        f" Attributes:{{Name:{row.name} ClientURLs:[{' '.join(row.client_urls)}]}}}}"
    )


async def _normalize_urls(
    world: World, rows: list[MemberView], config: MemberConfig
) -> tuple[list[MemberView], dict[str, tuple[str, ...]]]:
    """Return the remote and the local members, with host names resolved if their URLs differ as text.

    The first result has the rows of the running cluster, and the second the sorted URLs of
    ``--initial-cluster`` by name. Lists of different lengths cannot match, so they are not resolved.
    """
    local = {name: tuple(sorted(urls)) for name, urls in config.initial_cluster.items()}
    remote = [tuple(sorted(row.peer_urls)) for row in rows]
    if len(remote) == len(local) and sorted(remote) != sorted(local.values()):
        local_urls = [url for urls in local.values() for url in urls]
        remote_urls = [url for urls in remote for url in urls]
        local = {name: await resolve_urls(world, urls, remote_urls) for name, urls in local.items()}
        rows = [
            msgspec.structs.replace(row, peer_urls=await resolve_urls(world, row.peer_urls, local_urls))
            for row in rows
        ]
    return rows, local


def _describe_mismatch(rows: list[MemberView], local: list[tuple[str, ...]]) -> str:
    """Return etcd's error for a mismatch between the flags and the running cluster, or ""."""
    if len(rows) != len(local):
        return "member count is unequal"
    remote = [tuple(sorted(row.peer_urls)) for row in rows]
    for row, row_urls in zip(rows, remote, strict=True):
        if row_urls not in local:
            unmatched = next(urls for urls in local if urls not in remote)
            return (
                f"PeerURLs: no match found for existing member ({row.id:x}, [{' '.join(row.peer_urls)}]), "
                f'last resolver error (resolved urls: "{row.peer_urls[0]}" != "{unmatched[0]}")'
            )
    return ""
