"""Directed scenarios for membership changes."""

from __future__ import annotations

from ..actions import LabAction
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
    """A change reaches few servers, and the cluster continues on either side of it."""
    rng, world = script.rng, script.world
    leader = script.servers[0]
    script.elect(leader, script.servers[1:])
    for _ in range(rng.randint(2, 5)):
        script.write(leader, rng.randint(1, 3))
        script.settle(leader, script.peers(leader))
        script.connect()
        script.act(LabAction.RECONFIGURE, leader, rng.choice([leader, *world.ids]))
        script.write(leader)
        peers = script.peers(leader)
        script.replicate(leader, rng.sample(peers, rng.randint(0, len(peers))))
        if rng.random() < 0.3:
            script.restart(rng.choice(world.ids))
        if leader not in world.leaders() or rng.random() < 0.6:
            leader = elect_any(script) or leader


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
    rng, world = script.rng, script.world
    size = len(world.rules.configurations[0][1])
    old, new, *rest = script.servers[:size]
    script.lead(old, [new, *rest])
    if size == MIN_MEMBERS and not by_snapshot:  # the configuration to return to is then in the log
        rest.append(script.servers[size])
        script.act(LabAction.RECONFIGURE, old, rest[-1])
        script.settle(old, [new, *rest])
    common = script.state(old).log.last_index
    script.connect()
    removable = [rest[0], old if is_overwritten else rest[0]] if rest[1:] else []
    changed = rng.choice([script.servers[-1], *removable])
    if is_overwritten:
        # The change is at the first index that differs, later, or beyond the end of the snapshot.
        late = world.settings.snapshot_every + 4
        for _ in range(rng.choice((0, late, late) if by_snapshot else (0, 0, 2))):
            script.write(old)
        script.act(LabAction.RECONFIGURE, old, changed)
    script.elect(new, rest)
    script.write(new)
    if by_snapshot:
        if not is_overwritten:
            script.settle(new, rest)
            script.act(LabAction.RECONFIGURE, new, changed)
        script.compact(new, [each for each in script.peers(new) if each != old])
        script.connect()
        script.probe(new, old, 0)
        common = script.state(new).log.base_index
    script.expire_timer(new)
    if common < script.state(new).log.last_index:
        script.probe(new, old, common, ALL if by_snapshot else rng.choice((1, 1, ALL)))
    _use_configuration(script, old, changed)


def change_after_snapshot(script: Script) -> None:
    """A server installs a snapshot, keeps a change that follows it in its log, and then campaigns."""
    leader, follower, *rest = script.servers
    script.lead(leader, script.peers(leader))
    script.connect()
    common = script.state(leader).log.last_index
    script.write(leader, script.world.settings.snapshot_every + 1)
    script.expire_timer(leader)
    count = script.state(leader).log.last_index - common
    script.act(LabAction.RECONFIGURE, leader, rest[-1])
    script.probe(leader, follower, common)
    script.acknowledge(leader, [follower, *rest[:-1]], common, count)
    script.probe(leader, follower, 0)
    _use_configuration(script, follower, rest[-1])


def restart_after_change(script: Script) -> None:
    """A server restarts with a change in its log or in its snapshot, and then campaigns."""
    rng = script.rng
    leader, follower, *_ = script.servers
    script.elect(leader, script.peers(leader))
    changed = (
        rng.choice(script.servers[2:]) if len(script.peers(leader)) >= MIN_MEMBERS else script.servers[-1]
    )
    script.act(LabAction.RECONFIGURE, leader, changed)  # too early
    script.write(leader)
    script.settle(leader, script.peers(leader))
    script.act(LabAction.RECONFIGURE, leader, changed)
    rng.choice((script.replicate, script.compact))(leader, script.peers(leader))
    script.replay(leader, [AppendReply])  # also those of a removed server
    server = rng.choice((leader, follower))
    script.restart(server)
    _use_configuration(script, server, changed)


def unknown_member(script: Script) -> None:
    """A new member campaigns and leads. One of the other members does not know that it has joined."""
    leader, behind, *_, joined = script.servers
    script.lead(leader, script.peers(leader))
    script.connect()
    script.act(LabAction.RECONFIGURE, leader, joined)
    script.settle(leader, [each for each in script.peers(leader) if each != behind])
    script.restart(*script.servers)  # no server trusts the leader any longer
    script.lead(joined, script.peers(joined))


def minority_becomes_majority(script: Script) -> None:
    """A minority confirms a get at a replaced leader. Two removals then make that minority a majority."""
    old, loyal, new, *rest = script.servers
    script.lead(old, [loyal, new, *rest])
    script.elect(new, rest)
    script.call(new, 2, "append")
    script.settle(new, rest)
    script.call(old, 3, "get")
    script.settle(old, [loyal])
    for removed in rest:
        script.act(LabAction.RECONFIGURE, new, removed)
        script.settle(new, [loyal, rest[1]] if removed == rest[0] else [old])


def leader_removes_itself(script: Script) -> None:
    """A leader that is not a member lacks one server for a read, for a commit, and then for an election."""
    leader = script.servers[0]
    script.lead(leader, script.peers(leader))
    if len(script.peers(leader)) < MIN_MEMBERS:
        script.act(LabAction.RECONFIGURE, leader, script.servers[-1])
        script.settle(leader, script.peers(leader))
    script.connect()
    script.act(LabAction.RECONFIGURE, leader, leader)
    members = script.peers(leader)
    script.call(leader, 1, "get")
    script.settle(leader, members[: len(members) // 2])
    script.restart(leader)
    _use_configuration(script, leader, leader)


def duplicate_change(script: Script) -> None:
    """After two changes, a follower receives the request with the first one again. It then campaigns."""
    leader, follower, _, first, second = script.servers
    script.lead(leader, script.peers(leader))
    _commit_change(script, leader, first)
    between = script.world.now
    _commit_change(script, leader, second)
    _drain(script)
    script.replay(follower, [AppendEntries], ALL, before=between)
    _use_configuration(script, follower, second)


def rejected_change(script: Script, *, is_stale: bool) -> None:
    """A follower rejects a request with a change, for its term or for a gap. It then campaigns."""
    leader, follower, removed, added, _ = script.servers
    script.lead(leader, script.peers(leader))
    _commit_change(script, leader, added)
    _drain(script)
    if is_stale:
        script.elect(removed, [follower, added])
    else:
        script.write(leader)
    script.act(LabAction.RECONFIGURE, leader, removed)
    script.expire_timer(leader)
    script.probe(leader, follower, max(0, script.state(leader).log.last_index - 1))
    _use_configuration(script, follower, removed)


def snapshot_before_change(script: Script, *, is_stale: bool) -> None:
    """A follower whose snapshot covers a change receives an older snapshot again. It then campaigns."""
    leader, follower, other, added, _ = script.servers
    script.lead(leader, [other])
    script.compact(leader, [other])
    script.settle(leader, [follower, other])
    between = script.world.now
    _commit_change(script, leader, added)
    script.write(leader, script.world.settings.snapshot_every + 1)
    script.settle(leader, script.peers(leader))
    if is_stale:
        _drain(script)
        script.restart(*script.servers)  # no server trusts the leader any longer
        script.lead(other, script.peers(other))
    _drain(script)
    script.replay(follower, [InstallSnapshot], before=between)
    _use_configuration(script, follower, added)


def truncation_after_change(script: Script) -> None:
    """A server loses the entry after an uncommitted change, but keeps the change. It then campaigns."""
    old, new, other, added, _ = script.servers
    script.lead(old, [new, other])
    _drain(script)
    common = script.state(old).log.last_index
    script.act(LabAction.RECONFIGURE, old, added)
    script.write(old)
    script.expire_timer(old)
    script.probe(old, new, common, 1)
    script.elect(new, [other, added])
    script.write(new)
    script.expire_timer(new)
    script.probe(new, old, common + 1)
    _use_configuration(script, old, added)


def _commit_change(script: Script, leader: int, server: int) -> None:
    script.act(LabAction.RECONFIGURE, leader, server)
    script.settle(leader, script.peers(leader))


def _drain(script: Script) -> None:
    """Isolate all servers and wait for the messages in flight, which could repair a wrong configuration."""
    script.connect()
    script.wait(2)


def _use_configuration(script: Script, server: int, changed: int) -> None:
    """Let a server show by an election, a commit and a change whether it counts ``changed`` as a member."""
    rng, world = script.rng, script.world
    others = [each for each in script.servers if each != server]
    script.connect()
    script.restart(*[each for each in world.leaders() if each != server])  # a leader may ignore candidates
    for _ in range(MAX_IDLE_TIMEOUTS + 1):
        script.expire_timer(server)
        if not world.servers[server].idle_timeouts:
            break
        script.wait(1)
    # The replies of ``changed`` arrive first, so they decide at which moment the server has a majority.
    script.slow([each for each in others if each != changed], 0.05)
    script.elect(server, others)
    script.write(server)
    script.call(server, 2, "get")
    script.connect(script.servers)
    script.expire_timer(server)
    script.wait(3)
    script.settle(server, script.peers(server))
    for other in rng.sample(world.ids, 3):  # the leader ignores all but the first possible change
        script.act(LabAction.RECONFIGURE, server, other)
