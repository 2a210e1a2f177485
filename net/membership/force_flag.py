"""``--force-new-cluster``: run the recovery of ``net.membership.survivors`` once, at a member's start.

The flag takes effect only when it is added: at a start with the flag that follows a start without it. The
identity file records its use in between. The decision needs no peer, so it also holds when all
hosts boot together. A member that is new, or was restored from a snapshot, counts as having had the flag,
because its settings may be copied from those of a recovered member.

Its use is stored after the recovery and before the member serves. After a crash in between, the next start
repeats the recovery, which then has no member left to remove.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import msgspec
import trio

from tercet.core.lifecycle import has_address
from tercet.core.members import Members, MemberView
from tercet.core.wire.peer import Inquiry, InquiryResponse

from ..common.quorum_advice import LOST_QUORUM_ADVICE
from ..common.safeguards import Safeguard
from ..config.member_config import MemberConfig
from ..connections.dial import Dialer
from ..connections.listeners import Listeners
from ..peers.server import serve_before_start
from ..replica.replica import Replica
from ..tls.context import peer_client_tls
from ..world import World
from .bootstrap import BootstrapError
from .survivors import RecoveryRejected, Survey, open_survivor


async def force_recovery(world: World, config: MemberConfig, listeners: Listeners) -> str:
    """Make this member the only one and return "", or log and return why the flag has no effect.

    Raises the errors of ``open_survivor``, after which the flag still counts as unused. Raises
    ``BootstrapError`` if the member is at another address and finds a newer survivor, after which the flag
    counts as used.
    """
    try:
        with ExitStack() as resources:
            await _force(world, config, listeners, resources)
    except RecoveryRejected as error:
        return _ignore(world, config, str(error))
    config.directory(world).update_identity(has_used_force_flag=True)
    return ""


def ignore_flag(world: World, config: MemberConfig, *, is_new: bool) -> str:
    """Execute ``core.start.IgnoreForceFlag``, and return why the flag has no effect."""
    was_used = (
        "it was already set at the previous start, or the data was restored from a snapshot "
        f"({Safeguard.FORCE_ONCE.override} skips this check)"
    )
    return _ignore(world, config, "this member is new" if is_new else was_used)


def _ignore(world: World, config: MemberConfig, reason: str) -> str:
    world.probe.log("warn", "--force-new-cluster has no effect; remove it from the settings", reason=reason)
    config.directory(world).update_identity(has_used_force_flag=True)
    return reason


async def _force(world: World, config: MemberConfig, listeners: Listeners, resources: ExitStack) -> None:
    """Query the other members, then remove them. Raises ``RecoveryRejected`` if the flag has no effect."""
    survivor = await open_survivor(world, config, resources)
    own = survivor.report
    survey = Survey([survivor])

    async def respond(inquiry: Inquiry) -> InquiryResponse:
        return InquiryResponse(msgspec.msgpack.encode(own))

    if len(own.members) > 1 and Safeguard.FORCE_PEER_CHECK.is_enabled(world.environment):
        world.probe.log("info", "waiting for other members before forcing a new cluster")
        # No operator may be watching, and the other hosts may be booting too, even with the same flag.
        serve = partial(serve_before_start, world, respond, None, config.request_timeout)
        async with trio.open_nursery() as nursery:
            for listener in listeners.peer:
                nursery.start_soon(listeners.peer_limiter.accept_loop, listener, serve)
            dialer = Dialer(world, peer_client_tls(config.peer_tls))
            await survey.ask_peers(world, dialer, config.request_timeout, retry=True)
            nursery.cancel_scope.cancel()
        # A copy must not join the original. If this process responds at the stored address, it is no copy.
        original = survey.running.pop(own.member_id, None)
        if original == own or (original is None and not _is_elsewhere(config, own.member(own.member_id))):
            survey.check()
        elif original is None:
            _check_moved_survivor(world, config, survey)
    await survey.recover(world)
    world.probe.log(
        "warn",
        "forced a new single-member cluster; any later writes that only the other members had are lost",
        revision=own.revision,
        changes=len(survivor.forced_entries),
        hint="remove --force-new-cluster from the settings",
    )


def _check_moved_survivor(world: World, config: MemberConfig, survey: Survey) -> None:
    """Raise ``BootstrapError`` if a cluster without a quorum has a survivor with newer data."""
    running = [peer for peer in survey.running.values() if peer.is_running]
    if any(peer.has_leader for peer in running) or survey.newest.report.is_quorum(running):
        return  # this is a copy, and the original cluster keeps its writes
    try:
        survey.check_is_newest()
    except RecoveryRejected as error:
        # Otherwise a repeated start would force once the operator stops the newest survivor to recover it.
        config.directory(world).update_identity(has_used_force_flag=True)
        raise BootstrapError(
            f"remove --force-new-cluster: {error}. To continue from this data and lose the newer writes, "
            f"start once with {Safeguard.FORCE_ONCE.override},{Safeguard.FORCE_PEER_CHECK}"
        ) from None


def _is_elsewhere(config: MemberConfig, stored: MemberView | None) -> bool:
    """Return whether the settings explicitly advertise only other addresses than the stored ones."""
    urls = config.initial_advertise_peer_urls
    if stored is None or urls == MemberConfig().initial_advertise_peer_urls:
        return False
    return not any(has_address(stored.peer_urls, url) for url in urls)


def check_used_flag(config: MemberConfig, member_id: int, members: Members) -> None:
    """Raise ``BootstrapError`` if a member that has ignored the flag may be a copy."""
    if len(members.all()) > 1 and _is_elsewhere(config, members.get(member_id)):
        raise BootstrapError(
            f"--force-new-cluster was already used on {config.data_dir}, which belongs at another address. "
            "If this is a copy whose original cluster still runs, make it a separate cluster: start it once "
            f"with {Safeguard.FORCE_ONCE.override}. Only if it is no copy, remove the flag"
        )


async def report_ignored_flag(world: World, replica: Replica, reason: str) -> None:
    """Log an error once per request timeout while a member that has ignored the flag has no leader."""
    message = "this member has no quorum, and has ignored --force-new-cluster"
    while True:
        had_leader = bool(replica.leader_id)  # a single observation could fall into an ordinary election
        await world.clock.sleep(replica.limits.request_timeout)
        if not had_leader and not replica.leader_id:
            world.probe.log("error", message, reason=reason, hint=LOST_QUORUM_ADVICE)
