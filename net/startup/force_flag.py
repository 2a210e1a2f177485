"""``--force-new-cluster``: run the recovery of ``net.startup.survivors`` once, at a member's start.

The flag takes effect only when it is added: at a start with the flag that follows a start without it. The
file ``member/force-new-cluster`` exists in between. The decision needs no peer, so it also holds when all
hosts boot together. A member that is new, or was restored from a snapshot, counts as having had the flag,
because its settings may be copied from those of a recovered member.

The file is written after the recovery and before the member serves. After a crash in between, the next start
repeats the recovery, which then has no member left to remove.
"""

from __future__ import annotations

import posixpath
from contextlib import ExitStack

from ..common.quorum_advice import LOST_QUORUM_ADVICE
from ..common.safeguards import Safeguard
from ..config import MemberConfig
from ..dial import Dialer
from ..node.node import Node
from ..tls.context import peer_client_tls
from ..world import Disk, World
from .discovery_srv import has_log
from .survivors import RecoveryRejected, Survey, open_survivor


async def force_once(world: World, config: MemberConfig) -> str:
    """Make this member the only one and return "", or log and return why the flag has no effect.

    Call it before the WAL is opened. Raises the errors of ``open_survivor``, after which the flag still
    counts as unused.
    """
    reason = ""
    was_used = world.disk.exists(_path(config.data_dir))
    if was_used and Safeguard.FORCE_ONCE.is_enabled(world.environment):
        reason = (
            "it was already set at the previous start, or the data was restored from a snapshot "
            f"({Safeguard.FORCE_ONCE.override} skips this check)"
        )
    elif not has_log(world, config.wal_directory):
        reason = "this member is new"
    else:
        try:
            await _force(world, config)
        except RecoveryRejected as error:
            reason = str(error)
    if not was_used:
        mark_flag_used(world.disk, config.data_dir)
    if reason:
        message = "--force-new-cluster has no effect; remove it from the settings"
        world.probe.log("warn", message, reason=reason)
    return reason


async def _force(world: World, config: MemberConfig) -> None:
    """Query the other members, then remove them. Raises ``RecoveryRejected`` as ``Survey.check`` does."""
    with ExitStack() as resources:
        survivor = await open_survivor(world, config, resources)
        survey = Survey([survivor])
        dialer = Dialer(world, peer_client_tls(config.peer_tls))
        checks_peers = Safeguard.FORCE_PEER_CHECK.is_enabled(world.environment)
        if checks_peers and len(survivor.members) > 1:
            world.probe.log("info", "waiting for other members before forcing a new cluster")
            # No operator may be watching, and the other hosts may be booting too.
            await survey.ask_peers(world, dialer, config.request_timeout, retry=True)
        # If this member is running elsewhere, the directory is a copy, which must not join the original.
        if checks_peers and survivor.identity.member_id not in survey.running:
            survey.check()
        await survey.recover(world)
    world.probe.log(
        "warn",
        "forced a new single-member cluster; any later writes that only the other members had are lost",
        revision=survivor.revision,
        changes=len(survivor.forced_entries),
        hint="remove --force-new-cluster from the settings",
    )


async def report_ignored_flag(world: World, node: Node) -> None:
    """Log an error once per request timeout while a member that has ignored the flag has no leader."""
    message = "this member has no quorum, and has ignored --force-new-cluster"
    while True:
        had_leader = bool(node.leader_id)  # a single observation could fall into an ordinary election
        await world.clock.sleep(node.limits.request_timeout)
        if not had_leader and not node.leader_id:
            world.probe.log("error", message, reason=node.ignored_force_reason, hint=LOST_QUORUM_ADVICE)


def mark_flag_used(disk: Disk, data_dir: str) -> None:
    """Durably record that the flag must have no effect until the member has started without it."""
    path = _path(data_dir)
    disk.make_dirs(posixpath.dirname(path))
    disk.write_atomic(path, b"")


def mark_flag_absent(disk: Disk, data_dir: str) -> None:
    """Record a start without the flag. The caller must hold the lock of the WAL."""
    path = _path(data_dir)
    if disk.exists(path):
        disk.remove(path)
        disk.sync_dir(posixpath.dirname(path))


def _path(data_dir: str) -> str:
    return posixpath.join(data_dir, "member", "force-new-cluster")
