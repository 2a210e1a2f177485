"""The transcript command language, with one command per line.

A transcript is a list of blocks: comment lines, one or more commands, ``----``, and their output. Writes
complete immediately except after ``disk hold``, and messages are delivered only on command.

    cluster 1 2 3 [learners=4,5] [bootstrap=yes] [seed=7] [pre_vote=no] [check_quorum=no] ...
                                             any other setting of ``Config``, yes or no, or a number;
                                             bootstrap: the voters are the log's first entry, applied
    join NODE ...                            add nodes that are not yet members
    holds NODE TERM ... [in=TERM]            restart with empty entries of these terms, in the given term;
                                             "|" starts the log of another node, and impossible logs are
                                             rejected; a final writes=yes makes each entry a client's write
    tick NODE [TIMES] | campaign NODE        campaign ticks until the election timeout fires
    propose NODE DATA ... | read NODE CONTEXT
    change NODE [auto|implicit|explicit] +4 ~5 -1       add a voter, add a learner, remove; or: leave
    transfer NODE TARGET                     0: to the most up-to-date follower
    compact NODE [KEEP]                      snapshot the applied state and retain KEEP entries
    report FROM->TO ok|failed                the result of the last snapshot transfer
    unreachable NODE MEMBER
    down NODE MEMBER
    deliver [FROM->TO] | settle              one message; or all until none is in flight
                                             FROM->TO#2: the second oldest on that link
    go [STEPS]                               deliver the oldest message; if there is none, tick all nodes
                                             until one sends
    go TIMES ticks                           that many times, deliver all messages and then tick all nodes
    drop FROM->TO | duplicate FROM->TO | late FROM->TO       late moves it to the end of the queue
    lose                                     drop all in-flight messages
    cut LINKS | heal [LINKS]                 other links keep their state; heal alone restores all. LINKS is
                                             "1 2" (all their links), "1 | 2 3" (between the sides) or "1->2"
    resume NODE                              a node that was paused in a forked trace
    disk hold NODE | disk release NODE
    apply hold NODE | apply release NODE     the state machine
    apply refuse INDEX                       every state machine rejects the change in that entry
    install hold NODE | install release NODE           loading a snapshot
    crash NODE | restart NODE | wipe NODE    wipe restarts the node with an empty disk
    without RULE | with RULE                 disable a rule of the core from now on, or enable it again
    log | state | members | progress NODE | digest NODE
    quietly COMMAND ...                      suppress the command's output
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import permutations, product
from typing import TypeAlias

import msgspec

from tercet.core.raft import (
    Applied,
    Change,
    ChangeKind,
    ConfChange,
    Config,
    Entry,
    EntryKind,
    HardState,
    Log,
    MemberDown,
    Message,
    ProgressState,
    Propose,
    ProposeConfChange,
    ReadIndex,
    Role,
    SnapshotReady,
    SnapshotRequest,
    SnapshotSent,
    Tick,
    TransferLeader,
    Unreachable,
    encode_conf_change,
    snapshot_meta,
    state_digest,
)
from tercet.core.suggest import unknown_name_message

from ..disk import Disk
from .env import BadCommand, Hold, InteractionEnv, Peer
from .format import configuration_text, entry_text, message_text, parse_change
from .given_logs import GivenLog, ImpossibleLogs, check_elections, parse_logs
from .syntax import check_syntax

#: Limit on the steps of a single command, so that a typo cannot run forever.
MAX_STEPS = 10_000
_MAX_SETTLE_DELIVERIES = 1000
_MAX_SILENT_TICKS = 50  # for which ``go`` waits until a node sends a message


#: Returns a context manager that disables the named rule in the core, or raises ``BadCommand``.
Without: TypeAlias = Callable[[str], AbstractContextManager[None]]


def no_such_rule(name: str) -> AbstractContextManager[None]:
    """Reject every rule name. This is the default ``Without``."""
    raise BadCommand(f"rule {name!r} cannot be disabled here")


class Transcript:
    """Runs commands in an ``InteractionEnv``.

    Args:
        env: The environment. Defaults to a new one.
        without: Implements the ``without`` command. By default, no rule can be disabled.
        bounded_drift: Let ``campaign`` also advance the clock of a leader with a lease, as leases assume
            (thesis 6.4.1). Otherwise an isolated leader keeps its lease, and can serve stale reads.
    """

    def __init__(
        self,
        env: InteractionEnv | None = None,
        without: Without = no_such_rule,
        *,
        bounded_drift: bool = False,
    ) -> None:
        self._bounded_drift = bounded_drift
        self.env = env or InteractionEnv()
        self._without = without
        self._commands: dict[str, Callable[[list[str]], None]] = {
            name.removeprefix("_do_"): getattr(self, name) for name in dir(self) if name.startswith("_do_")
        }

    @property
    def commands(self) -> Collection[str]:
        """The names of all commands."""
        return self._commands.keys()

    def run(self, commands: Iterable[str]) -> str:
        """Run commands and return their output, or ``ok`` if there is none.

        Raises:
            BadCommand: A command failed. Earlier commands remain in effect.
        """
        lines: list[str] = []
        self.env.lines = lines
        for command in commands:
            if not command.strip():
                raise BadCommand(f"empty command {command!r}")
            word, *rest = command.split()
            if word == "quietly" and rest:
                earlier_line_count = len(lines)
                self._run(command, rest[0], rest[1:])
                del lines[earlier_line_count:]
            else:
                self._run(command, word, rest)
        return "\n".join(lines) or "ok"

    @contextmanager
    def context(self) -> Iterator[None]:
        """Disable, for the duration of the body, the rules that this transcript has removed."""
        with ExitStack() as stack:
            for rule in self.env.disabled_rules:
                stack.enter_context(self._without(rule))
            yield

    def _run(self, command: str, word: str, rest: list[str]) -> None:
        """Run one command, already split into ``word`` and ``rest``, on a core that lacks the disabled rules.

        Raises:
            BadCommand: The command is malformed or fails. The message quotes ``command``.
        """
        check_syntax(word, rest, self._commands)
        with self.context():
            try:
                self._commands[word](rest)
            except ImpossibleLogs:
                raise  # it names the member, and the page translates it
            except BadCommand as error:
                raise BadCommand(f"{command!r}: {error}") from None
            except (ValueError, IndexError, msgspec.MsgspecError) as error:
                raise BadCommand(f"cannot parse {command!r}: {error}") from None

    def _parse_link(self, word: str) -> tuple[int, int]:
        sender, arrow, to = word.partition("->")
        if not arrow:
            raise BadCommand(f"{word!r} is not a link; write it as 1->2")
        return self.env.node(sender), self.env.node(to)

    def _member_id(self, word: str) -> int:
        """Return the ID for a name or number, whether or not that node exists."""
        return self.env.number(word) or int(word)

    def _take_message(self, word: str) -> Message:
        """Remove and return the in-flight message that ``FROM->TO`` or ``FROM->TO#POSITION`` selects."""
        link, _, position = word.partition("#")
        sender, to = self._parse_link(link)
        return self.env.take_message(sender, to, int(position or 1))

    # --- nodes ----------------------------------------------------------------------------------------

    def _do_cluster(self, args: list[str]) -> None:
        """Replace all nodes with a new cluster. The arguments are voter IDs and ``name=value`` settings."""
        voters = tuple(int(word) for word in args if "=" not in word)
        options = dict(word.split("=") for word in args if "=" in word)
        learners = tuple(int(word) for word in options.pop("learners", "").split(",") if word)
        is_bootstrapped = options.pop("bootstrap", "no") == "yes"
        initial_log = (_bootstrap_entry(voters),) if is_bootstrapped else ()
        settings = {name: _parse_setting(name, value) for name, value in options.items()}
        self.env.reset()
        for node_id in voters + learners:
            fields = {"node_id": node_id, "voters": voters, "learners": learners, **settings}
            self.env.peers[node_id] = Peer(msgspec.convert(fields, Config), initial_log)
            self.env.record_start(node_id)

    def _start_empty_node(
        self, node_id: int, voters: tuple[int, ...] = (), learners: tuple[int, ...] = ()
    ) -> None:
        """Start a node with an empty disk, the settings of the cluster and this initial configuration."""
        if not self.env.peers:
            raise BadCommand("there is no cluster; start one with the command cluster")
        config = next(iter(self.env.peers.values())).config
        self.env.peers[node_id] = Peer(
            msgspec.structs.replace(config, node_id=node_id, voters=voters, learners=learners)
        )
        self.env.record_start(node_id)

    def _do_join(self, args: list[str]) -> None:
        """Start the named nodes with empty disks. They are not members until a change adds them."""
        peers = list(self.env.peers.values())
        initial_config = next((peer.config for peer in peers if peer.config.voters), None)
        is_bootstrapped = any(_starts_with_change(peer.disk) for peer in peers)
        for word in args:
            if initial_config is None or is_bootstrapped:
                self._start_empty_node(self._member_id(word))
            else:
                # The log does not name the initial members. Without them, a new node would apply the entry
                # that adds it, take itself for the only voter, and elect itself.
                self._start_empty_node(self._member_id(word), initial_config.voters, initial_config.learners)

    def _do_holds(self, args: list[str]) -> None:
        """Restart nodes with given logs: ``NODE TERM ... [in=TERM] | NODE ... [writes=yes]``.

        Raises:
            ImpossibleLogs: Raft cannot produce these logs. No node has changed.
        """
        env = self.env
        has_writes = args[-1] == "writes=yes"
        if has_writes:
            args = args[:-1]
        writes: dict[tuple[int, int], bytes] = {}
        for node_id, log in self._parse_possible_logs(args).items():
            entries = _entries_of(log, writes, has_writes=has_writes)
            peer = env.peers[node_id]
            peer.disk = Disk(HardState(current_term=log.current_term), entries)
            peer.state = peer.disk.restart(peer.config)
            env.record_start(node_id)

    def _parse_possible_logs(self, args: list[str]) -> dict[int, GivenLog]:
        """Parse ``NODE TERM ... [in=TERM] | NODE ...``, and return the logs by node ID.

        Raises:
            ImpossibleLogs: Raft cannot produce these logs.
        """
        env = self.env
        words_by_name = {}
        for part in " ".join(args).split("|"):
            words = part.split()
            words_by_name[env.name(env.node(words[0]))] = words[1:]
        logs = parse_logs(words_by_name)
        logs_by_node = {env.node(log.name): log for log in logs}
        voters = env.peers[env.node(logs[0].name)].config.voters
        # Whether a majority can have elected each leader is decidable only with the logs of all voters.
        if voters and logs_by_node.keys() >= set(voters):
            check_elections([logs_by_node[voter] for voter in voters])
        return logs_by_node

    def _do_crash(self, args: list[str]) -> None:
        self.env.crash(self.env.node(args[0]), "{0} crashes")

    def _do_resume(self, args: list[str]) -> None:
        """End the pause of a node, and complete the work that it had started."""
        node_id = self.env.node(args[0])
        peer = self.env.peers[node_id]
        if not peer.paused:
            raise BadCommand(f"{self.env.name(node_id)} is not paused")
        peer.paused = False
        self.env.note("heal", "", node_id=node_id)
        self.env.complete_pending(node_id)
        for _ in range(peer.config.election_ticks):  # the clock ran during the pause, so a lease has expired
            self._tick_lease_holders([node_id])

    def _do_restart(self, args: list[str]) -> None:
        """Start a node from its disk. If it is still running, it crashes first."""
        node_id = self.env.node(args[0])
        peer = self.env.peers[node_id]
        if peer.state is not None:
            self._do_crash(args)
        try:
            peer.state = peer.disk.restart(peer.config)
        except ValueError as error:  # without a rule of AppendEntries, the terms in a log can decrease
            raise BadCommand(f"{self.env.name(node_id)} cannot start from its disk: {error}") from None
        self.env.record_start(node_id)

    def _do_wipe(self, args: list[str]) -> None:
        for word in args:
            node_id = self.env.node(word)
            self.env.crash(node_id, "{0} loses its disk")
            self._start_empty_node(node_id)

    # --- client requests, ticks and administration --------------------------------------------------------

    def _do_tick(self, args: list[str]) -> None:
        node_id = self.env.node(args[0])
        tick_count = _parse_repetitions(args[1]) if len(args) > 1 else 1
        for _ in range(tick_count):
            self.env.step(node_id, Tick())

    def _do_campaign(self, args: list[str]) -> None:
        """Tick a node until its election timeout fires."""
        node_id = self.env.node(args[0])
        state = self.env.running(node_id)
        for _ in range(max(state.election_timeout - state.election_elapsed, 1)):
            if self._bounded_drift:
                self._tick_lease_holders([other for other in self.env.peers if other != node_id])
            self.env.step(node_id, Tick())

    def _tick_lease_holders(self, nodes: list[int]) -> None:
        """Tick each of ``nodes`` that is a leader and serves reads from a lease."""
        for node_id in nodes:
            peer = self.env.peers[node_id]
            is_active_leader = peer.is_active and self.env.running(node_id).role == Role.LEADER
            if is_active_leader and peer.config.read_only_lease:
                self.env.step(node_id, Tick())

    def _do_propose(self, args: list[str]) -> None:
        self.env.step(self.env.node(args[0]), Propose(tuple(word.encode() for word in args[1:])))

    def _do_read(self, args: list[str]) -> None:
        self.env.step(self.env.node(args[0]), ReadIndex(int(args[1])))

    def _do_change(self, args: list[str]) -> None:
        self.env.step(self.env.node(args[0]), ProposeConfChange(parse_change(args[1:], self._member_id)))

    def _do_transfer(self, args: list[str]) -> None:
        target = self.env.number(args[1]) if args[1].isdecimal() else self.env.node(args[1])
        self.env.step(self.env.node(args[0]), TransferLeader(target))

    def _do_compact(self, args: list[str]) -> None:
        """Take a snapshot of the applied state, and keep the given number of entries before it."""
        node_id = self.env.node(args[0])
        meta = snapshot_meta(self.env.running(node_id))
        keep = int(args[1]) if len(args) > 1 else 0
        release = max(meta.index - keep, 0)
        self.env.step(node_id, SnapshotReady(meta, release))
        self.env.peers[node_id].disk.save(meta, self.env.running(node_id).log.base_index)

    def _do_report(self, args: list[str]) -> None:
        sender, to = self._parse_link(args[0])
        self.env.step(sender, SnapshotSent(to, ok=args[1] == "ok"))

    def _do_unreachable(self, args: list[str]) -> None:
        self.env.step(self.env.node(args[0]), Unreachable(self.env.node(args[1])))

    def _do_down(self, args: list[str]) -> None:
        self.env.step(self.env.node(args[0]), MemberDown(self.env.number(args[1])))

    # --- messages -------------------------------------------------------------------------------------

    def _do_deliver(self, args: list[str]) -> None:
        if args:
            self.env.deliver(self._take_message(args[0]))
        elif not self.env.deliver_next():
            raise BadCommand("no message is in flight; first make a member send one, as with `tick 1`")

    def _do_settle(self, args: list[str]) -> None:
        for _ in range(_MAX_SETTLE_DELIVERIES):
            if not self.env.deliver_next():
                return
        raise BadCommand(f"messages are still in flight after {_MAX_SETTLE_DELIVERIES} deliveries")

    def _do_go(self, args: list[str]) -> None:
        """Run the cluster for a number of deliveries or, if the unit follows the number, of ticks."""
        count = _parse_repetitions(args[0]) if args else 1
        counts_ticks = len(args) > 1
        for _ in range(count):
            if counts_ticks:
                self._do_settle([])
                self._tick_all()
            elif not self.env.deliver_next():
                self._tick_until_message()

    def _tick_until_message(self) -> None:
        """Tick all running nodes until one sends a message, for at most ``_MAX_SILENT_TICKS``."""
        undeliverable_count = len(self.env.in_flight)  # these messages wait for paused nodes
        for _ in range(_MAX_SILENT_TICKS):
            self._tick_all()
            if len(self.env.in_flight) > undeliverable_count:
                return

    def _tick_all(self) -> None:
        for node_id, peer in self.env.peers.items():
            if peer.is_active:
                self._report_lost_snapshots(node_id)
                self.env.step(node_id, Tick())

    def _report_lost_snapshots(self, node_id: int) -> None:
        """Report failed transfers, as a driver does. Until then, a leader sends the follower no entries."""
        leadership = self.env.running(node_id).leadership
        if leadership is None:
            return
        for follower in leadership.progress:
            awaits_snapshot = follower.state == ProgressState.SNAPSHOT
            if awaits_snapshot and not self._is_snapshot_in_flight(node_id, follower.node_id):
                self.env.step(node_id, SnapshotSent(follower.node_id, ok=False))

    def _is_snapshot_in_flight(self, sender: int, to: int) -> bool:
        snapshots = [message for message in self.env.in_flight if isinstance(message, SnapshotRequest)]
        return any(snapshot.sender == sender and snapshot.to == to for snapshot in snapshots)

    def _do_drop(self, args: list[str]) -> None:
        message = self._take_message(args[0])
        self.env.lose([message])
        self.env.lines.append(f"   {message_text(message)} is lost")

    def _do_lose(self, args: list[str]) -> None:
        self.env.lines.append(f"   {len(self.env.in_flight)} messages are lost")
        self.env.lose(self.env.in_flight)
        self.env.in_flight.clear()

    def _do_duplicate(self, args: list[str]) -> None:
        message = self._take_message(args[0])
        self.env.in_flight[:0] = [message, message]
        self._note_reordering("a message from {0} to {1} is duplicated", message)

    def _do_late(self, args: list[str]) -> None:
        message = self._take_message(args[0])
        self.env.in_flight.append(message)
        self._note_reordering("a message from {0} to {1} is delayed", message)

    def _note_reordering(self, text: str, message: Message) -> None:
        self.env.note(
            "fault", text, self.env.name(message.sender), self.env.name(message.to), with_in_flight=True
        )

    def _parse_sides(self, args: list[str]) -> list[list[int]]:
        """Parse ``1 2 | 3`` into lists of node IDs."""
        return [list(map(self.env.node, side.split())) for side in " ".join(args).split("|")]

    def _parse_links(self, args: list[str]) -> set[tuple[int, int]]:
        """Return the links that the arguments of ``cut`` or ``heal`` select, as (sender, receiver)."""
        if any("->" in word for word in args):
            links = set(map(self._parse_link, args))
        else:
            sides = self._parse_sides(args)
            # Without "|", the other side is the whole cluster, which selects all links of the named nodes.
            if len(sides) == 1:
                sides.append(list(self.env.peers))
            links = set()
            for senders, receivers in permutations(sides, 2):
                links.update(product(senders, receivers))
        if not links:
            raise BadCommand("no link is selected; write 1, 1 | 2 3 or 1->2")
        return {(sender, to) for sender, to in links if sender != to}

    def _do_cut(self, args: list[str]) -> None:
        """Cut the selected links, in addition to those that are cut already, and record a note."""
        self.env.cut |= self._parse_links(args)
        if "->" in args[0]:
            self.env.note("fault", "")  # the player describes the change
            return
        sides = [", ".join(map(self.env.name, side)) for side in self._parse_sides(args)]
        self.env.note("fault", "partition: {0}" if len(sides) > 1 else "cut off: {0}", " | ".join(sides))

    def _do_heal(self, args: list[str]) -> None:
        self.env.cut = (self.env.cut - self._parse_links(args)) if args else set()
        self.env.note("heal", "" if self.env.cut else "all links work")

    # --- disks, state machines, rules ---------------------------------------------------------------------

    def _note_hold_or_release(self, verb: str, node_id: int) -> None:
        """Record a note without text, because the player describes the change of the conditions."""
        self.env.note("fault" if verb == "hold" else "heal", "", node_id=node_id)

    def _do_disk(self, args: list[str]) -> None:
        """``hold NODE`` delays the node's writes. ``release NODE`` completes them in order."""
        verb, node = args
        node_id = self.env.node(node)
        peer = self.env.peers[node_id]
        waiting_writes = peer.held_writes or []
        peer.held_writes = waiting_writes if verb == "hold" else None
        self._note_hold_or_release(verb, node_id)
        if verb == "release":
            for effects, term in waiting_writes:
                self.env.write(node_id, effects, term)

    def _do_apply(self, args: list[str]) -> None:
        """Run ``hold NODE``, ``release NODE`` or ``refuse INDEX`` on the state machines.

        Both ``hold`` and ``release`` apply the entries that an earlier hold has delayed.
        """
        verb, node_or_index = args
        if verb == "refuse":
            self.env.rejected_changes += (int(node_or_index),)
            self.env.note("fault", "state machines reject the change in entry {0}", node_or_index)
            return
        node_id = self.env.node(node_or_index)
        peer = self.env.peers[node_id]
        earlier_hold = peer.apply_hold
        peer.apply_hold = Hold() if verb == "hold" else None
        self._note_hold_or_release(verb, node_id)
        if earlier_hold is not None and earlier_hold.waiting_index:
            self.env.step(node_id, Applied(earlier_hold.waiting_index, self.env.rejected_changes))

    def _do_install(self, args: list[str]) -> None:
        """``hold NODE`` delays the installation of snapshots, and ``release NODE`` ends that.

        Both complete the installation that an earlier hold has delayed.
        """
        verb, node = args
        node_id = self.env.node(node)
        peer = self.env.peers[node_id]
        earlier_hold = peer.install_hold
        peer.install_hold = Hold() if verb == "hold" else None
        self._note_hold_or_release(verb, node_id)
        if earlier_hold is not None and earlier_hold.waiting_index:
            self.env.complete_install(node_id)

    def _do_without(self, args: list[str]) -> None:
        """Disable a rule for the later commands, unless it is disabled already."""
        rule = " ".join(args)
        with self._without(rule):  # raises if the rule is unknown
            if rule in self.env.disabled_rules:
                return
        self.env.disabled_rules += (rule,)
        self.env.note("rule", "rule disabled: {0}", rule)

    def _do_with(self, args: list[str]) -> None:
        rule = " ".join(args)
        if rule not in self.env.disabled_rules:
            disabled = "; ".join(self.env.disabled_rules) or "none"
            raise BadCommand(f"the rule {rule!r} is not disabled; disabled rules: {disabled}")
        self.env.disabled_rules = tuple(other for other in self.env.disabled_rules if other != rule)
        self.env.note("rule", "rule enabled: {0}", rule)

    # --- inspection -------------------------------------------------------------------------------------

    def _do_log(self, args: list[str]) -> None:
        for node_id, peer in self.env.peers.items():
            self.env.lines.append(f"{node_id}: {_log_text(peer)}")

    def _do_state(self, args: list[str]) -> None:
        """Print one line for each node, in the form that a lesson's expectations use."""
        for node_id, peer in self.env.peers.items():
            state = peer.state
            if state is None:
                self.env.lines.append(f"{node_id}: down")
                continue
            self.env.lines.append(
                f"{node_id}: {Role(state.role).name.lower()} term={state.current_term} "
                f"vote={state.voted_for} leader={state.leader_id} "
                f"last={state.log.last_index} commit={state.commit_index}"
            )

    def _do_members(self, args: list[str]) -> None:
        for node_id, peer in self.env.peers.items():
            text = "down" if peer.state is None else configuration_text(snapshot_meta(peer.state))
            self.env.lines.append(f"{node_id}: {text}")

    def _do_progress(self, args: list[str]) -> None:
        """Print a leader's replication state for each of its peers."""
        state = self.env.running(self.env.node(args[0]))
        if state.leadership is None:
            raise BadCommand("only a leader tracks progress")
        for peer in state.leadership.progress:
            if peer.node_id == state.config.node_id:
                continue
            line = f"{peer.node_id}: {ProgressState(peer.state).name.lower()} match={peer.match_index}"
            line += f" next={peer.next_index}"
            if peer.inflight:
                line += f" in flight={len(peer.inflight)}"
            if peer.probe_wait:
                line += " waits"
            if not peer.active:
                line += " silent"
            self.env.lines.append(line)

    def _do_digest(self, args: list[str]) -> None:
        self.env.lines.append(state_digest(self.env.running(self.env.node(args[0]))).hex())


def _bootstrap_entry(voters: tuple[int, ...]) -> Entry:
    """Return the first entry of a bootstrapped cluster: one change that adds all voters."""
    change = ConfChange(tuple(Change(ChangeKind.ADD_VOTER, voter) for voter in voters))
    return Entry(1, 1, encode_conf_change(change), EntryKind.CONF_CHANGE)


def _starts_with_change(disk: Disk) -> bool:
    """Return whether a disk has the entry at index 1, and that entry is a configuration change."""
    if not disk.entries:
        return False
    first = disk.entries[0]
    return first.index == 1 and first.kind == EntryKind.CONF_CHANGE


def _entries_of(log: GivenLog, writes: dict[tuple[int, int], bytes], *, has_writes: bool) -> list[Entry]:
    """Return the entries of a given log. They are empty, unless ``has_writes`` makes each a client's write.

    Args:
        writes: The data of the entries so far, by index and term. New entries are added to it, because an
            entry must have the same data in every log (Log Matching).
    """
    entries = []
    for index, term in enumerate(log.terms, 1):
        write = writes.setdefault((index, term), f"x={len(writes) + 1}".encode())
        entries.append(Entry(term, index, write if has_writes else b""))
    return entries


def _log_text(peer: Peer) -> str:
    """Format a node's log in memory or, while the node is down, the log on its disk."""
    log: Disk | Log
    entries: Sequence[Entry]
    if peer.state is None:
        log = peer.disk
        entries = log.entries
    else:
        log = peer.state.log
        entries = log.entries(log.base_index + 1, log.last_index)
    parts = [f"snapshot {log.base_index}/{log.base_term}"] if log.base_index else []
    parts += [entry_text(entry) for entry in entries]
    return " ".join(parts) or "empty"


def _parse_setting(name: str, value: str) -> bool | int:
    """Return the value for a field of ``Config``. Raise ``BadCommand`` for a wrong name or type."""
    if name not in Config.__struct_fields__:
        raise BadCommand(unknown_name_message("setting", name, Config.__struct_fields__))
    default = getattr(Config(node_id=1, voters=()), name)
    if isinstance(default, bool):
        if value not in ("yes", "no"):
            raise BadCommand(f"{name}={value}: need yes or no")
        return value == "yes"
    if not value.isdecimal():
        raise BadCommand(f"{name}={value}: need a number")
    return int(value)


def _parse_repetitions(word: str) -> int:
    if not 0 <= int(word) <= MAX_STEPS:
        raise BadCommand(f"need 0 to {MAX_STEPS} times, got {word}")
    return int(word)
