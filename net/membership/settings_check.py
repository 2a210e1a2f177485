"""Compare ``peers`` or etcd's bootstrap flags with the stored membership, which takes precedence."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import trio

from tercet.core.lifecycle import has_address
from tercet.core.members import MemberView

from ..common.address import read_url
from ..config.member_config import MemberConfig
from ..replica.replica import Replica
from ..world import World


def configured_urls(config: MemberConfig, member: MemberView) -> tuple[str, ...]:
    """Return the peer URLs that the settings have for a member's name, to dial after its stored ones."""
    # The flags may date from before the cluster moved to TLS.
    needs_tls = all(url.startswith(("https:", "unixs:")) for url in member.peer_urls)
    urls = config.initial_cluster.get(member.name, ())
    if config.peers:  # only the scheme may differ: the node at another address may be a clone
        urls = tuple(url for url in urls if has_address(member.peer_urls, url))
    return tuple(url for url in urls if not needs_tls or read_url(url).secure)


def contradictions(config: MemberConfig, own_id: int, members: Sequence[MemberView]) -> Iterator[str]:
    """Yield a description, with its remedy, of each setting that contradicts the membership."""
    listed_ids = {own_id}
    for _, name, urls in config.members():
        if name == config.name:
            matches = [member for member in members if member.id == own_id]
        else:  # a member that has never started has no name
            matches = [member for member in members if member.name == name]
            matches += [member for member in members if set(member.peer_urls) & set(urls)]
        listed = ",".join(urls)
        if not matches and config.peers:
            # This also holds during a replacement, which removes the old member before it adds the new one.
            yield (
                f"{name} at {listed} is not a member. "
                "Unless it is already joining, start it without data, or drop it from peers"
            )
            continue
        if not matches:
            yield (
                f"--initial-cluster lists {name}, which is not a member. A longer list adds no member: run "
                f"'etcdctl member add {name} --peer-urls={listed}' and start it with "
                "--initial-cluster-state=existing, or remove it from the list"
            )
            continue
        member = matches[0]
        listed_ids.add(member.id)
        is_default = urls == MemberConfig().initial_advertise_peer_urls
        if set(urls) != set(member.peer_urls) and not is_default:
            remedy = f"run 'etcdctl member update {member.id:x} --peer-urls={listed}'"
            if config.peers and member.id != own_id:  # the moved node knows whether there is a quorum
                remedy = "follow the advice in its log"
            yield (
                f"{name} is configured at {listed}, but the cluster has stored {','.join(member.peer_urls)}. "
                f"Correct the settings. Only if {name} runs at {listed}, {remedy} instead"
            )
    voter_ids = {member.id for member in members if not member.is_learner}
    is_discovered = config.discovery or config.discovery_endpoints or config.discovery_srv
    would_bootstrap = config.initial_cluster_state == "new" and not is_discovered
    if would_bootstrap and 2 * len(voter_ids & listed_ids) <= len(voter_ids):
        yield (
            "the settings do not list a majority of the voters, so this member could bootstrap a second "
            "cluster if it lost its data. List all members, and set --initial-cluster-state=existing"
        )


async def warn_about_settings(
    world: World, config: MemberConfig, replica: Replica, ready: trio.Event
) -> None:
    """Log each contradiction when it first appears, also after a later membership change."""
    with world.clock.timeout(config.request_timeout):  # the settings may be why there is no quorum
        await ready.wait()
    if config.peers:
        await world.clock.sleep(config.request_timeout)  # the listed nodes may be about to join
    reported: list[str] = []

    def check() -> None:
        if replica.machine.members.get(replica.member_id) is None:  # it is still joining, or was removed
            return
        problems = list(contradictions(config, replica.member_id, replica.members()))
        for problem in problems:
            if problem not in reported:
                world.probe.log("warn", "the settings contradict the stored membership", hint=problem)
        reported[:] = problems

    check()
    replica.on_members.append(check)
