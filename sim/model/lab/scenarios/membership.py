"""Directed scenarios for membership changes.

A change is a log entry that adds or removes one server. The scenarios check nothing themselves; the lab's
rules watch every step. Most end with ``_exercise_configuration``, in which a server campaigns and leads, so
that the rules notice if it has the wrong members. They use these steps of ``Script``:

- ``reconfigure`` asks a leader to add a server or, if that is a member, to remove it.
- ``elect`` makes a server leader with the given voters, and then isolates all servers.
- ``write`` gives a leader commands. ``expire_timer`` makes it send heartbeats, and often follows ``write``,
  because a solution may act on new commands only then.
- ``replicate`` copies a leader's log to the given followers. ``replicate_and_apply`` also lets them learn
  what is committed, and ``replicate_exactly`` lets them store and acknowledge only some entries.
- ``elect_and_commit`` elects a leader, and lets it commit one command. ``compact`` commits more commands
  until the leader has taken a snapshot.
- ``deliver_entries`` and ``deliver_snapshot`` deliver a request that the lab builds from a leader's state,
  even across a partition.
- ``replay`` delivers old messages to a server again.

In ``script.servers``, the initial members come first, so any non-members are at the end. ``peers`` are the
other members of a server's configuration. The lab never shrinks a cluster below ``MIN_MEMBERS``.
"""

from __future__ import annotations

from ..election_rules import MAX_IDLE_TIMEOUTS
from ..server import AppendEntries, AppendReply, InstallSnapshot
from ..world import MIN_MEMBERS
from .script import ALL, Script, elect_any

__all__ = [
    "change_after_snapshot",
    "change_in_snapshot",
    "changed_majority",
    "discarded_change",
    "duplicate_change",
    "leader_removes_itself",
    "minority_becomes_majority",
    "overwritten_change",
    "rejected_change",
    "restart_after_change",
    "snapshot_before_change",
    "truncation_after_change",
    "unknown_member",
]


def changed_majority(script: Script) -> None:
    """A change reaches only some servers, and the next leader may or may not have it. This is repeated."""
    rng = script.rng
    world = script.world
    leader = script.servers[0]
    script.elect(leader, voters=script.servers[1:])
    for _ in range(rng.randint(2, 5)):
        # A leader may start a change only after it has committed an entry of its term.
        script.write(leader, count=rng.randint(1, 3))
        script.replicate_and_apply(leader, followers=script.peers(leader))
        # The leader appends a change and a command, which reach a random subset of its peers. ``ids``
        # includes the leader, so it is twice as likely as any other server to be the one that is changed.
        script.isolate_all()
        script.reconfigure(leader, server=rng.choice([leader, *world.ids]))
        script.write(leader)
        peers = script.peers(leader)
        script.replicate(leader, followers=rng.sample(peers, rng.randint(0, len(peers))))
        if rng.random() < 0.3:
            script.restart(rng.choice(world.ids))
        # Usually another server takes over, which may or may not have the change.
        if leader not in world.leaders() or rng.random() < 0.6:
            winner = elect_any(script)
            if winner:
                leader = winner


def overwritten_change(script: Script) -> None:
    """Entries remove a change from a server's log. That server then campaigns."""
    _miss_entries(script, is_overwritten=True, by_snapshot=False)


def discarded_change(script: Script) -> None:
    """A snapshot removes a change from a server's log. That server then campaigns."""
    _miss_entries(script, is_overwritten=True, by_snapshot=True)


def change_in_snapshot(script: Script) -> None:
    """A server learns of a change only from a snapshot, and then campaigns."""
    _miss_entries(script, is_overwritten=False, by_snapshot=True)


def _miss_entries(script: Script, *, is_overwritten: bool, by_snapshot: bool) -> None:
    """Test whether a replaced leader has the right configuration after it has caught up with its successor.

    Args:
        is_overwritten: If True, the old leader appends a change that is lost. If False, the new leader
            commits a change that the old one misses.
        by_snapshot: The old leader catches up from a snapshot instead of from entries.
    """
    member_count = len(script.world.rules.configurations[0].members)  # of the first configuration
    old, new, *rest = script.servers[:member_count]
    script.elect_and_commit(old, followers=[new, *rest])
    if member_count == MIN_MEMBERS and not by_snapshot:
        # In the smallest cluster, add a member first. When the old leader loses its change, it must then
        # return to a configuration from its log, and not to the initial one. This does not apply to a
        # snapshot, which brings its own configuration.
        added = script.servers[member_count]
        rest.append(added)
        script.reconfigure(old, server=added)
        script.replicate_and_apply(old, followers=[new, *rest])
    # From here on, the old leader is isolated, and its log diverges after this index.
    last_common = script.state(old).log.last_index
    script.isolate_all()

    changed = _choose_changed_server(script, old, rest, may_remove_leader=is_overwritten)
    if is_overwritten:
        _append_lost_change(script, old, changed, by_snapshot=by_snapshot)

    # The other members elect a new leader.
    script.elect(new, voters=rest)
    script.write(new)
    if by_snapshot:
        if not is_overwritten:
            # The new leader must commit an entry of its term before it may start the change.
            script.replicate_and_apply(new, followers=rest)
            script.reconfigure(new, server=changed)
        _catch_up_from_snapshot(script, leader=new, follower=old)
    else:
        # Callers combine this branch only with ``is_overwritten``. The new leader's first entry after
        # ``last_common`` conflicts with the old leader's log, so even that one entry removes the change.
        _deliver_missing_entries(script, leader=new, follower=old, after_index=last_common, may_send_one=True)
    _exercise_configuration(script, server=old, changed=changed)


def _choose_changed_server(script: Script, leader: int, rest: list[int], *, may_remove_leader: bool) -> int:
    """Return a random server for a change to add or remove.

    Args:
        rest: The members other than the leader and its successor.
        may_remove_leader: Whether the result may be ``leader`` itself.
    """
    candidates = [script.servers[-1]]  # not a member, unless all servers are
    if len(rest) > 1:  # the cluster is large enough for a removal
        # Two of the three candidates are members, so at least two of three runs test a removal. If the leader
        # may not be removed, ``rest[0]`` takes its place to keep that ratio.
        candidates.append(rest[0])
        candidates.append(leader if may_remove_leader else rest[0])
    return script.rng.choice(candidates)


def _catch_up_from_snapshot(script: Script, *, leader: int, follower: int) -> None:
    """Let a leader compact its log without a follower, and then give it the snapshot and the rest."""
    script.compact(leader, followers=[peer for peer in script.peers(leader) if peer != follower])
    script.isolate_all()
    script.deliver_snapshot(leader, follower)
    snapshot_index = script.state(leader).log.base_index
    _deliver_missing_entries(script, leader, follower, after_index=snapshot_index, may_send_one=False)


def _deliver_missing_entries(
    script: Script, leader: int, follower: int, *, after_index: int, may_send_one: bool
) -> None:
    """Give a follower the leader's entries after ``after_index``, if there are any.

    Args:
        may_send_one: In two of three runs, deliver only the first of those entries.
    """
    script.expire_timer(leader)  # a solution may append new commands only with its heartbeats
    if after_index < script.state(leader).log.last_index:
        # One conflicting entry makes the follower remove all later ones without replacing them.
        count = script.rng.choice((1, 1, ALL)) if may_send_one else ALL
        script.deliver_entries(leader, follower, after_index=after_index, count=count)


def _append_lost_change(script: Script, leader: int, changed: int, *, by_snapshot: bool) -> None:
    """Let an isolated leader append a change after a random number of commands.

    The next leader will overwrite all these entries. The number of commands decides whether the change is the
    first entry that is overwritten, or a later one. ``by_snapshot`` means that a snapshot will replace the
    log; the change then usually lies beyond the last index of that snapshot.
    """
    if by_snapshot:
        # The next leader takes a snapshot after about ``snapshot_every`` entries. The rest is a margin.
        beyond_snapshot = script.world.settings.snapshot_every + 4
        command_count = script.rng.choice((0, beyond_snapshot, beyond_snapshot))
    else:
        # In two of three runs, the change is the first entry that is overwritten.
        command_count = script.rng.choice((0, 0, 2))
    for _ in range(command_count):
        script.write(leader)
    script.reconfigure(leader, server=changed)


def change_after_snapshot(script: Script) -> None:
    """A server installs a snapshot, keeps a change that follows it in its log, and then campaigns."""
    leader, follower, *others, changed = script.servers
    script.elect_and_commit(leader, followers=script.peers(leader))
    script.isolate_all()
    last_common = script.state(leader).log.last_index
    # The isolated leader appends enough commands for a snapshot, and then a change.
    script.write(leader, count=script.world.settings.snapshot_every + 1)
    script.expire_timer(leader)
    command_count = script.state(leader).log.last_index - last_common
    script.reconfigure(leader, server=changed)
    # The follower receives all of that, but the leader commits and compacts only the commands.
    script.deliver_entries(leader, follower, after_index=last_common)
    script.replicate_exactly(
        leader, followers=[follower, *others], after_index=last_common, count=command_count
    )
    # The leader's snapshot ends before the change. The follower's log matches the snapshot, so it must keep
    # the entries after it, and with them the new configuration.
    script.deliver_snapshot(leader, follower)
    _exercise_configuration(script, server=follower, changed=changed)


def restart_after_change(script: Script) -> None:
    """A server restarts with a change in its log or in its snapshot, and then campaigns."""
    rng = script.rng
    leader, follower, *_ = script.servers
    script.elect(leader, voters=script.peers(leader))
    if len(script.peers(leader)) >= MIN_MEMBERS:  # the cluster is large enough for a removal
        changed = rng.choice(script.servers[2:])  # any server but those two
    else:
        changed = script.servers[-1]  # not a member, so the change adds it
    # A leader may start a change only after it has committed an entry of its term. It has not done so yet, so
    # it must ignore this request. The second request below takes effect.
    script.reconfigure(leader, server=changed)
    script.write(leader)
    script.replicate_and_apply(leader, followers=script.peers(leader))
    script.reconfigure(leader, server=changed)
    # The change either stays in the logs, or a snapshot of the leader covers it.
    replicate_or_compact = rng.choice((script.replicate, script.compact))
    replicate_or_compact(leader, script.peers(leader))
    # The leader must cope with old replies, including those of a server that it has just removed.
    script.replay(to=leader, kinds=[AppendReply])
    server = rng.choice((leader, follower))
    script.restart(server)
    _exercise_configuration(script, server=server, changed=changed)


def unknown_member(script: Script) -> None:
    """A new member campaigns and leads. One of the other members does not know that it has joined.

    That member must still vote for the new one and accept its entries, because a server handles requests from
    outside its configuration too (thesis 4.1).
    """
    leader, behind, *_, joined = script.servers
    script.elect_and_commit(leader, followers=script.peers(leader))
    # The leader adds ``joined``, and commits that change without the member ``behind``.
    script.isolate_all()
    script.reconfigure(leader, server=joined)
    script.replicate_and_apply(leader, followers=[peer for peer in script.peers(leader) if peer != behind])
    # A server that is in contact with a leader may ignore candidates. A restart ends that contact.
    script.restart(*script.servers)
    script.elect_and_commit(joined, followers=script.peers(joined))


def minority_becomes_majority(script: Script) -> None:
    """A minority confirms a get at a replaced leader. Two removals then make that minority a majority.

    The replaced leader must not serve the get when it learns of the smaller configuration, because its store
    may lack a write that its successor has completed.
    """
    old, loyal, new, *rest = script.servers
    script.elect_and_commit(old, followers=[loyal, new, *rest])
    # A new leader completes a write. The old leader then receives a get, but only ``loyal`` replies to its
    # heartbeats. Two of five servers are too few to confirm the get, so it stays pending.
    script.elect(new, voters=rest)
    script.call(new, client=2, operation="append")
    script.replicate_and_apply(new, followers=rest)
    script.call(old, client=3, operation="get")
    script.replicate_and_apply(old, followers=[loyal])
    # The new leader removes the two servers in ``rest``, and the old leader learns of that. It and ``loyal``
    # are now two of three members, so the earlier replies look like those of a majority.
    first_removed, second_removed = rest
    script.reconfigure(new, server=first_removed)
    script.replicate_and_apply(new, followers=[loyal, second_removed])
    script.reconfigure(new, server=second_removed)
    script.replicate_and_apply(new, followers=[old])


def leader_removes_itself(script: Script) -> None:
    """A leader removes itself, and must no longer count itself toward a majority.

    It then reaches only half of the remaining members, which is one too few to confirm a get or to commit an
    entry. Finally, it restarts and campaigns.
    """
    leader = script.servers[0]
    script.elect_and_commit(leader, followers=script.peers(leader))
    # The smallest cluster must grow before a member can leave.
    if len(script.peers(leader)) < MIN_MEMBERS:
        script.reconfigure(leader, server=script.servers[-1])
        script.replicate_and_apply(leader, followers=script.peers(leader))
    # The leader appends its own removal in isolation, and receives a get.
    script.isolate_all()
    script.reconfigure(leader, server=leader)
    members = script.peers(leader)
    script.call(leader, client=1, operation="get")
    # These members would be a majority only if the leader still counted itself.
    half_of_members = members[: len(members) // 2]
    script.replicate_and_apply(leader, followers=half_of_members)
    script.restart(leader)
    _exercise_configuration(script, server=leader, changed=leader)


def duplicate_change(script: Script) -> None:
    """After two changes, a follower receives the request with the first one again. It then campaigns."""
    leader, follower, _, first_added, second_added = script.servers
    script.elect_and_commit(leader, followers=script.peers(leader))
    _commit_change(script, leader, first_added)
    between_changes = script.world.now
    _commit_change(script, leader, second_added)
    # The old request must not take the follower back to the configuration of the first change.
    _isolate_and_drain(script)
    script.replay(to=follower, kinds=[AppendEntries], limit=ALL, before=between_changes)
    _exercise_configuration(script, server=follower, changed=second_added)


def rejected_change(script: Script, *, is_stale: bool) -> None:
    """A follower rejects a request that contains a change, and must not adopt it. It then campaigns.

    If ``is_stale``, the follower rejects the request because it is from an earlier term. Otherwise, it
    rejects the request because it lacks the entry before the change.
    """
    leader, follower, removed, added, _ = script.servers
    script.elect_and_commit(leader, followers=script.peers(leader))
    _commit_change(script, leader, added)
    _isolate_and_drain(script)
    # Either the follower enters a later term by voting for another server, or the leader appends an entry
    # that the follower lacks. ``removed`` is still a member here; the second change will remove it.
    if is_stale:
        script.elect(removed, voters=[follower, added])
    else:
        script.write(leader)
    # The isolated leader appends a second change, which the follower will reject.
    script.reconfigure(leader, server=removed)
    script.expire_timer(leader)
    # The follower receives only the leader's last entry, which is the change.
    change_index = script.state(leader).log.last_index
    script.deliver_entries(leader, follower, after_index=max(0, change_index - 1))
    _exercise_configuration(script, server=follower, changed=removed)


def snapshot_before_change(script: Script, *, is_stale: bool) -> None:
    """A follower whose snapshot covers a change receives an older snapshot again. It then campaigns.

    If ``is_stale``, another server leads by then, so the old request is also from an earlier term.
    """
    leader, follower, other, added, _ = script.servers
    # The follower misses the first entries, and catches up from a snapshot.
    script.elect_and_commit(leader, followers=[other])
    script.compact(leader, followers=[other])
    script.replicate_and_apply(leader, followers=[follower, other])
    before_change = script.world.now
    # Enough commands follow the change for the next snapshot to cover it.
    _commit_change(script, leader, added)
    script.write(leader, count=script.world.settings.snapshot_every + 1)
    script.replicate_and_apply(leader, followers=script.peers(leader))
    # With another leader, the old InstallSnapshot is also from an earlier term.
    if is_stale:
        _isolate_and_drain(script)
        # A server that is in contact with a leader may ignore candidates. A restart ends that contact.
        script.restart(*script.servers)
        script.elect_and_commit(other, followers=script.peers(other))
    _isolate_and_drain(script)
    # The old snapshot must not take the follower back to the configuration without ``added``.
    script.replay(to=follower, kinds=[InstallSnapshot], before=before_change)
    _exercise_configuration(script, server=follower, changed=added)


def truncation_after_change(script: Script) -> None:
    """A server loses the entry after an uncommitted change, but keeps the change. It then campaigns.

    A solution that returns to the committed configuration after every truncation would forget the change.
    """
    old, new, other, added, _ = script.servers
    script.elect_and_commit(old, followers=[new, other])
    _isolate_and_drain(script)
    last_common = script.state(old).log.last_index
    # The isolated leader appends a change and a command. Only the change reaches its successor.
    script.reconfigure(old, server=added)
    script.write(old)
    script.expire_timer(old)
    script.deliver_entries(leader=old, follower=new, after_index=last_common, count=1)
    script.elect(new, voters=[other, added])
    script.write(new)
    script.expire_timer(new)
    # The successor's entries replace the command.
    script.deliver_entries(leader=new, follower=old, after_index=last_common + 1)
    _exercise_configuration(script, server=old, changed=added)


def _commit_change(script: Script, leader: int, server: int) -> None:
    """Add or remove a server, and let all members apply the change."""
    script.reconfigure(leader, server=server)
    script.replicate_and_apply(leader, followers=script.peers(leader))


def _isolate_and_drain(script: Script) -> None:
    """Isolate all servers and wait for the messages in flight, which could repair a wrong configuration."""
    script.isolate_all()
    script.wait(delays=2)


def _exercise_configuration(script: Script, server: int, changed: int) -> None:
    """Make a server use its configuration, so that the rules notice if it is wrong about ``changed``.

    The server campaigns, commits a command, serves a get and starts another membership change.
    """
    world = script.world
    others = script.others(server)
    script.isolate_all()
    other_leaders = [leader for leader in world.leaders() if leader != server]
    script.restart(*other_leaders)  # a leader may ignore candidates
    _time_out_until_campaign(script, server)
    # Delay the messages to all other servers a little, so that the replies of ``changed`` arrive first. A
    # server that is wrong about whether ``changed`` is a member may then act before it has a true majority.
    script.slow([other for other in others if other != changed], delays=0.05)
    script.elect(server, voters=others)
    # A commit and a get each need a majority, which the rules compare with the true configuration.
    script.write(server)
    script.call(server, client=2, operation="get")
    script.connect(script.servers)
    script.expire_timer(server)
    script.wait(delays=3)
    script.replicate_and_apply(server, followers=script.peers(server))
    # Request a change, because the configuration that the leader appends shows which members it started from.
    # The lab drops a removal that would make the cluster too small, so try three different servers. Only one
    # change may be in progress, so the leader ignores the requests after the first that it accepts.
    for other in script.rng.sample(world.ids, 3):
        script.reconfigure(leader=server, server=other)


def _time_out_until_campaign(script: Script, server: int) -> None:
    """Let a server's election timer expire until it campaigns, or often enough for the rules to object.

    A member that wrongly believes that it has been removed would never campaign. The rules report a member
    that stays silent for more than ``MAX_IDLE_TIMEOUTS`` election timeouts.
    """
    for _ in range(MAX_IDLE_TIMEOUTS + 1):
        script.expire_timer(server)
        # ``idle_timeouts`` counts a member's election timeouts since it last sent a message. So it is 0 if
        # the server has just campaigned, or if it is not a member and need not campaign.
        if not script.world.servers[server].idle_timeouts:
            break
        script.wait(delays=1)
