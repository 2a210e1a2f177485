"""Typical mistakes, as small edits of a correct solution. The lab must catch each one in the given part.

``test_catalog.py`` makes one pass over them. ``python -m tests.tools lab-matrix`` tries several seed ranges.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from tercet.lab import Server

HERE = Path(__file__).parent
FIGURE_2 = HERE / "figure2.py"  # parts 1 to 4, without a no-op entry
REFERENCE = HERE / "solutions" / "reference.py"
STYLES = HERE / "solutions" / "styles.py"
#: A name for a server that reports must not use. They call the server with ID 2 "n2".
OTHER_NAME = re.compile(
    r"\b(servers?|nodes?|members?|leader|votes for|message from|votes of|members are) \[?\d"
)
#: The methods that the style WithPreVote needs, for the server of figure 2.
_FIXED_MEMBERS = """
Raft.peers = lambda self: self.others
Raft.is_quorum = lambda self, servers: self.is_majority(len(servers))
"""


class Mistake(NamedTuple):
    """``edits`` alternates between a piece of ``file`` and its replacement. ``style`` names the class."""

    part: str
    file: Path
    edits: tuple[str, ...]
    style: str = "Raft"

    def source(self) -> str:
        text = self.file.read_text()
        for right, wrong in zip(self.edits[::2], self.edits[1::2], strict=True):
            assert right in text, right
            text = text.replace(right, wrong, 1)
        return text

    def server_class(self, *, pre_vote: bool = False) -> type[Server]:
        return solution(self.file, self.source(), self.style, pre_vote=pre_vote)


def solution(file: Path, source: str, style: str, *, pre_vote: bool) -> type[Server]:
    """Return the class ``style`` as it would be if ``file`` contained ``source``, optionally with PreVote."""
    base = REFERENCE.read_text() if file == STYLES else source
    module_of("reference", base + _FIXED_MEMBERS * (file == FIGURE_2))
    styles = module_of("styles", source if file == STYLES else STYLES.read_text())
    server_class: type[Server] = getattr(styles, style)
    return type(style, (styles.WithPreVote, server_class), {}) if pre_vote else server_class


def module_of(name: str, source: str) -> ModuleType:
    module = sys.modules[name] = ModuleType(name)
    exec(compile(source, f"{name}.py", "exec"), vars(module))
    return module


def correct_styles() -> dict[str, type[Server]]:
    """Return the correct solutions of all eight parts, by name."""
    module_of("reference", REFERENCE.read_text())
    styles = module_of("styles", STYLES.read_text())
    return {style.__name__: style for style in styles.STYLES}


def basic(part: str, *edits: str) -> Mistake:
    return Mistake(part, FIGURE_2, edits)


def full(part: str, *edits: str) -> Mistake:
    return Mistake(part, REFERENCE, edits)


def cached(*edits: str) -> Mistake:
    return Mistake("membership", STYLES, edits, "CachedConfiguration")


def cached_from_request(condition: str) -> Mistake:
    """Return a server that caches the configurations in every AppendEntries that meets ``condition``."""
    handler = f"""def on_append_entries(self, sender, request):
        is_stale = request.term < self.current_term
        has_gap = request.prev_log_index > self.last_log_index
        super().on_append_entries(sender, request)
        for index, (_, command) in enumerate(request.entries, request.prev_log_index + 1):
            if isinstance(command, Configuration) and index > self.snapshot.last_index and {condition}:
                self.cached = command.members

    """
    return cached("def refresh(", handler + "def refresh(")


def cached_from_snapshot(condition: str) -> Mistake:
    """Return a server that takes an ignored snapshot for its own if the request meets ``condition``."""
    mistake = f"""
        if {condition} and not any(isinstance(entry.command, Configuration) for entry in self.log):
            self.cached = request.snapshot.members"""
    return cached(_INSTALL_AND_REFRESH, _INSTALL_AND_REFRESH + mistake)


_INSTALL_AND_REFRESH = "super().on_install_snapshot(sender, request)\n        self.refresh()"
_UP_TO_DATE = "(request.last_log_term, request.last_log_index) >= mine"
_FOLLOW = "self.role = Role.FOLLOWER\n        self.restart_election_clock()"
_STORE_ENTRIES = "if self.term_at(index) != entry.term:\n                self.log[index - 1 :] = [entry]\n"
_FOLLOWER_COMMIT = "max(self.commit_index, min(request.leader_commit, match))"
_SNAPSHOT_DATA = "pickle.dumps((self.store, self.sessions))"
_RESTORE = "self.store, self.sessions = pickle.loads(data)"
_MAY_CHANGE = "not self.is_changing() and self.term_at(self.commit_index) == self.current_term"
_COUNT_VOTES = (
    "self.votes = {self.me}", "self.votes = [self.me]", "self.votes.add(sender)", "self.votes.append(sender)"
)  # fmt: skip

CATALOG = {
    # part 1
    "two votes in a term": basic("election", "and self.voted_for in (None, sender)", ""),
    "no step-down on a higher term": basic(
        "election", "term, None\n            self.role = Role.FOLLOWER", "term, None"
    ),
    "heartbeat does not reset the timer": basic("election", _FOLLOW, "self.role = Role.FOLLOWER"),
    "vote kept in a new term": basic(
        "election", "self.current_term, self.voted_for = term, None", "self.current_term = term"
    ),
    "vote cleared by a heartbeat": basic("election", _FOLLOW, f"{_FOLLOW}\n        self.voted_for = None"),
    "candidate does not vote for itself": basic(
        "election", "self.voted_for = self.me", "self.voted_for = None"
    ),
    "votes kept from the last election": basic(
        "election", "self.votes = {self.me}", "self.votes.add(self.me)"
    ),
    "stale vote counted": basic("election", " and reply.term == self.current_term and", " and"),
    "half is a majority": basic(
        "election", "self.is_majority(len(self.votes))", "len(self.votes) >= (len(self.others) + 1) / 2"
    ),
    "vote for a stale candidate": basic(
        "election", "request.term == self.current_term\n            and ", ""
    ),
    "candidate ignores the leader": basic("election", _FOLLOW, "self.restart_election_clock()"),
    "denied vote resets the timer": basic(
        "election", "            self.restart_election_clock()", "        self.restart_election_clock()"
    ),
    "higher term in a reply ignored": basic(
        "election",
        "self.see_term(reply.term)\n        if self.role != Role.LEADER",
        "if self.role != Role.LEADER",
    ),
    # part 2
    "vote for any log": basic("log", f"and {_UP_TO_DATE}", ""),
    "longer log wins the vote": basic("log", _UP_TO_DATE, "request.last_log_index >= self.last_log_index"),
    "only last terms compared": basic("log", _UP_TO_DATE, "request.last_log_term >= self.last_log_term"),
    "vote needs both term and length": basic(
        "log", _UP_TO_DATE, "request.last_log_term >= mine[0] and request.last_log_index >= mine[1]"
    ),
    "next_index not decremented": basic(
        "log", "self.next_index[sender] = max(1, self.next_index[sender] - 1)", "pass"
    ),
    "prev_log_term not checked": basic(
        "log",
        "self.term_at(request.prev_log_index) != request.prev_log_term",
        "self.last_log_index < request.prev_log_index",
    ),
    "heartbeat skips the consistency check": basic(
        "log",
        "if self.term_at(request.prev_log_index) !=",
        "if request.entries and self.term_at(request.prev_log_index) !=",
    ),
    "stale AppendEntries accepted": basic("log", "if request.term < self.current_term:", "if False:"),
    "conflicting suffix kept": basic(
        "log", "self.log[index - 1 :] = [entry]", "self.log[index - 1 : index] = [entry]"
    ),
    "figure 8": basic("log", " and self.term_at(index) == self.current_term", ""),
    "leader counts itself twice": basic("log", "have = 1 + sum", "have = 2 + sum"),
    "leader does not count itself": basic("log", "have = 1 + sum", "have = sum"),
    "follower reports its log length": basic("log", "True, match))", "True, self.last_log_index))"),
    "match_index kept between terms": basic(
        "log", "dict.fromkeys(self.others, 0)", "self.match_index or dict.fromkeys(self.others, 0)"
    ),
    "match_index starts at the log's end": basic(
        "log", "dict.fromkeys(self.others, 0)", "dict.fromkeys(self.others, self.last_log_index)"
    ),
    "match_index taken from the leader's log": basic(
        "log", "max(self.match_index[sender], reply.match_index)", "self.last_log_index"
    ),
    "commit_index decreases": basic("log", _FOLLOWER_COMMIT, "min(request.leader_commit, match)"),
    "follower commits all that it has": basic("log", _FOLLOWER_COMMIT, "max(self.commit_index, match)"),
    "follower commits beyond the matching entries": full(
        "log",
        "self.entries_after(before),",
        "self.entries_after(before) * (self.match_index[peer] == before),",
        "min(request.leader_commit, match)",
        "min(request.leader_commit, self.last_log_index)",
    ),
    "figure 8 despite a no-op entry": full(
        "log",
        "self.entries_after(before),",
        "self.entries_after(before)[:2],",
        "self.term_at(index) == self.current_term and ",
        "",
    ),
    "every reply causes another request": basic(
        "log",
        "        for index in range(self.last",
        "        self.send_entries(sender)\n        for index in range(self.last",
    ),
    "unconditional truncation": basic(
        "log", _STORE_ENTRIES, "pass\n        self.log[request.prev_log_index :] = request.entries\n"
    ),
    # part 3
    "vote not saved": basic(
        "crashes", "self.voted_for = sender\n            self.save()", "self.voted_for = sender"
    ),
    "candidate's term not saved": basic("crashes", "{self.me}\n        self.save()", "{self.me}"),
    "follower's entries not saved": basic(
        "crashes", "        self.save()\n        match =", "        match ="
    ),
    "leader's entries not saved": basic("crashes", "command))\n        self.save()", "command))"),
    "saved after the reply": basic(
        "crashes",
        "        self.save()\n        match =",
        "        match =",
        "True, match))",
        "True, match))\n        self.save()",
    ),
    "saved only if the log grew": basic(
        "crashes",
        "        for index, entry in",
        "        length = len(self.log)\n        for index, entry in",
        "        self.save()\n        match =",
        "        if len(self.log) > length:\n            self.save()\n        match =",
    ),
    "vote cleared at a restart": basic(
        "crashes", "set[int] = set()", "set[int] = set()\n        self.voted_for = None"
    ),
    # part 4
    "stale AppendEntries reply accepted": basic("network", " or reply.term != self.current_term", ""),
    "duplicate votes counted": basic("network", *_COUNT_VOTES),
    "next_index falls below 1": basic(
        "network", "max(1, self.next_index[sender] - 1)", "self.next_index[sender] - 1"
    ),
    "entries sent only once": basic(
        "network",
        "entries = tuple(self.log[before:])",
        "entries = tuple(self.log[before:])\n        self.next_index[other] = self.last_log_index + 1",
        "self.next_index[sender] = max(1, self.next_index[sender] - 1)\n"
        "            self.send_entries(sender)",
        "pass",
    ),
    # part 5
    "no sessions": full("kv", "if request.sequence > sequence:", "if True:"),
    "only the latest request is a duplicate": full(
        "kv", "request.sequence > sequence:", "request.sequence != sequence:"
    ),
    "one session for all clients": full(
        "kv",
        "self.sessions.get(request.client,",
        "self.sessions.get(0,",
        "self.sessions[request.client]",
        "self.sessions[0]",
    ),
    "sessions only on the leader": full(
        "kv",
        "            self.sessions[request.client] =",
        "            if self.role == Role.LEADER:\n                self.sessions[request.client] =",
    ),
    "duplicates filtered before the log only": full(
        "kv",
        "if request.sequence > sequence:",
        "if True:",
        "        self.append(request)",
        "        sequence, result = self.sessions.get(request.client, (0, ''))\n"
        "        self.append(request) if request.sequence > sequence else self.respond(request, result)",
    ),
    "no response to a duplicate": full(
        "kv", "and request.sequence >= sequence", "and request.sequence > sequence"
    ),
    "result not saved in the session": full(
        "kv", "self.respond(request, result)", "self.respond(request, self.store.get(request.key, ''))"
    ),
    "get served from the leader's store": full(
        "kv",
        "        self.append(request)",
        "        if request.operation == 'get':\n"
        "            return self.respond(request, self.store.get(request.key, ''))\n"
        "        self.append(request)",
    ),
    "put acknowledged before the commit": full(
        "kv",
        "        self.append(request)",
        "        self.append(request)\n        if request.operation == 'put':\n"
        "            self.respond(request, request.value)",
    ),
    "response matched by index": full(
        "kv",
        "self.round = 0",
        "self.round, self.waiting = 0, {}",
        "        self.append(request)",
        "        self.append(request)\n        self.waiting[self.last_log_index] = request",
        "if self.role == Role.LEADER and request.sequence >= sequence:\n"
        "            self.respond(request, result)",
        "if self.last_applied in self.waiting:\n"
        "            self.respond(self.waiting.pop(self.last_applied), result)",
    ),
    # part 6
    "read without heartbeats": full("reads", "not self.is_quorum(answered | {self.me}) or ", ""),
    "read confirmed by earlier heartbeats": full("reads", "self.round += 1", "self.round = 1"),
    "read confirmed by one follower": full(
        "reads", "not self.is_quorum(answered | {self.me})", "not answered"
    ),
    "read confirmed by any later reply": full(
        "reads", "max(self.confirmed.get(sender, 0), reply.round)", "self.round"
    ),
    "read before the no-op is committed": full(
        "reads", "max(self.commit_index, self.term_start)", "self.commit_index"
    ),
    "read before the entries are applied": full(
        "reads", "self.last_applied < read_index", "self.commit_index < read_index"
    ),
    "no no-op entry": full("reads", 'self.append("")', "self.on_heartbeat_timeout()"),
    "read through the log": full("reads", "self.round += 1", "return self.append(request)"),
    "an entry for every read": full("reads", "self.round += 1", "self.round += 1\n        self.append('')"),
    # part 7
    "log never compacted": full("snapshots", "self.compact(index)", "pass"),
    "only the leader compacts": full(
        "snapshots", ">= self.max_log_entries:", ">= self.max_log_entries and self.role == Role.LEADER:"
    ),
    "snapshot at commit_index": full("snapshots", "self.compact(index)", "self.compact(self.commit_index)"),
    "snapshot with the current term": full(
        "snapshots", "Snapshot(index, self.term_at(index),", "Snapshot(index, self.current_term,"
    ),
    "compaction discards later entries": full(
        "snapshots", "self.log = self.log[index - self.snapshot.last_index :]", "self.log = []"
    ),
    "compaction off by one": full(
        "snapshots",
        "self.log = self.log[index - self.snapshot.last_index :]",
        "self.log = self.log[index - self.snapshot.last_index - 1 :]",
    ),
    "sessions not in the snapshot": full("snapshots", _RESTORE, "self.store, _ = pickle.loads(data)"),
    "client IDs become strings in JSON": full(
        "snapshots",
        "import pickle",
        "import json",
        _SNAPSHOT_DATA,
        "json.dumps((self.store, self.sessions))",
        "pickle.loads",
        "json.loads",
    ),
    "old snapshot installed": full("snapshots", "if new.last_index > self.commit_index:", "if True:"),
    "installation discards matching entries": full("snapshots", "if matches else []", "if False else []"),
    "installation keeps conflicting entries": full("snapshots", " if matches else []", ""),
    "installed snapshot not saved": full(
        "snapshots",
        "self.commit_index = new.last_index\n            self.save()",
        "self.commit_index = new.last_index",
    ),
    "snapshot never sent": full(
        "snapshots", "self.send(peer, InstallSnapshot(self.current_term, self.snapshot))", "pass"
    ),
    "entries before the snapshot stored": full("snapshots", "if index > base and ", "if "),
    # part 8
    "majority of all servers": full(
        "membership",
        "2 * len(servers.intersection(members)) > len(members)",
        "self.is_majority(len(servers))",
    ),
    "non-members counted": full("membership", "len(servers.intersection(members))", "len(servers)"),
    "configuration takes effect when committed": full(
        "membership", "self.members_at(self.last_log_index)", "self.members_at(self.commit_index)"
    ),
    "two changes at a time": full(
        "membership", _MAY_CHANGE, "self.term_at(self.commit_index) == self.current_term"
    ),
    "change before a commit in the term": full("membership", _MAY_CHANGE, "not self.is_changing()"),
    "removed leader stays": full(
        "membership", "if self.me not in self.members() and not self.is_changing():", "if False:"
    ),
    "snapshot with the latest configuration": full(
        "membership", "self.members_at(index), data", "self.members(), data"
    ),
    "snapshot with the first configuration": full(
        "membership", "self.members_at(index), data", "self.snapshot.members, data"
    ),
    "configuration kept after truncation": full(
        "membership",
        "self.round = 0",
        "self.round, self.latest = 0, (0, None)",
        "        return self.members_at(self.last_log_index)",
        "        for index, entry in enumerate(self.log, self.snapshot.last_index + 1):\n"
        "            if isinstance(entry.command, Configuration) and index >= self.latest[0]:\n"
        "                self.latest = (index, entry.command.members)\n"
        "        return self.latest[1] if self.latest[0] > self.snapshot.last_index "
        "else self.snapshot.members",
    ),
    "requests from non-members ignored": full(
        "membership",
        "        if not self.follow(sender, request.term):",
        "        if self.me not in self.members() or not self.follow(sender, request.term):",
    ),
    # written after the catalog, to test the lab on mistakes that it was not built for
    "timer reset only after the consistency check": basic(
        "log",
        _FOLLOW,
        "self.role = Role.FOLLOWER",
        "        for index, entry in",
        "        self.restart_election_clock()\n        for index, entry in",
    ),
    "wrong median in a cluster of four": basic(
        "log", "self.is_majority(have)", "have >= (len(self.others) + 2) // 2"
    ),
    "new term not saved for a heartbeat": basic(
        "crashes",
        "Role.FOLLOWER\n            self.save()",
        "Role.FOLLOWER",
        "        self.save()\n        match =",
        "        if request.entries:\n            self.save()\n        match =",
    ),
    "no reply to duplicate entries": basic(
        "network",
        "        for index, entry in",
        "        if request.entries and tuple(self.log[request.prev_log_index :]) == request.entries:\n"
        "            return\n        for index, entry in",
    ),
    "puts not deduplicated": full(
        "kv", "request.sequence > sequence:", "request.sequence > sequence or request.operation == 'put':"
    ),
    "confirmations kept from an earlier term": full(
        "reads", "self.confirmed, self.reads = {}, []", "self.round, self.reads = 0, []"
    ),
    "value read when the get arrives": full(
        "reads",
        "self.reads.append((request,",
        "self.reads.append(((request, self.store.get(request.key, '')),",
        'del self.reads[0]\n            self.respond(request, self.store.get(request.key, ""))',
        "del self.reads[0]\n            self.respond(*request)",
    ),
    "snapshot acknowledged with the log's length": full(
        "snapshots", "True, new.last_index))", "True, self.last_log_index))"
    ),
    "removed leader steps down before the commit": full(
        "membership", "self.members() and not self.is_changing():", "self.members():"
    ),
    "vote denied to a candidate outside the configuration": full(
        "membership",
        "request.term == self.current_term\n",
        "request.term == self.current_term and sender in self.members()\n",
    ),
    "second election in the same term": basic(
        "election",
        "self.role = Role.CANDIDATE\n        self.current_term += 1",
        "self.current_term += self.role != Role.CANDIDATE\n        self.role = Role.CANDIDATE",
    ),
    "rejection carries the request's term": basic(
        "log",
        "self.send(sender, AppendReply(self.current_term, False))",
        "self.send(sender, AppendReply(request.term, False))",
    ),
    "heartbeat does not advance commit_index": basic(
        "log",
        "        self.commit_index = max(",
        "        if request.entries:\n            self.commit_index = max(",
    ),
    "sessions cleared by a new leader": full(
        "kv", "self.confirmed, self.reads = {}, []", "self.confirmed, self.reads, self.sessions = {}, [], {}"
    ),
    "sequence numbers must be consecutive": full(
        "reads", "request.sequence > sequence:", "request.sequence == sequence + 1:"
    ),
    "results not in the snapshot": full(
        "snapshots",
        _SNAPSHOT_DATA,
        "pickle.dumps((self.store, {c: (s[0], '') for c, s in self.sessions.items()}))",
    ),
    "entries before the snapshot rejected": full("snapshots", "before >= base and ", ""),
    "no reply to an old snapshot": full(
        "snapshots",
        "        self.send(sender, AppendReply(self.current_term, True, new.last_index))",
        "            self.send(sender, AppendReply(self.current_term, True, new.last_index))",
    ),
    "read confirmed by non-members": full(
        "membership",
        "not self.is_quorum(answered | {self.me})",
        "2 * len(answered | {self.me}) <= len(self.members())",
    ),
    "non-member denies its vote": full(
        "membership",
        "request.term == self.current_term\n",
        "request.term == self.current_term and self.me in self.members()\n",
    ),
    "rejected votes counted": basic("election", " and reply.vote_granted:", ":"),
    "entries appended without a conflict check": basic(
        "log", _STORE_ENTRIES, "if index > self.last_log_index:\n                self.log.append(entry)\n"
    ),
    "commit checks the last entry's term": full(
        "log",
        "self.entries_after(before),",
        "self.entries_after(before)[:3],",
        "self.term_at(index) == self.current_term and",
        "self.last_log_term == self.current_term and",
    ),
    "match_index advanced by the number of replies": basic(
        "network",
        "max(self.match_index[sender], reply.match_index)",
        "min(self.last_log_index, self.match_index[sender] + 1)",
    ),
    "retry dropped while its first attempt is pending": full(
        "kv",
        "self.round = 0",
        "self.round, self.seen = 0, set()",
        "        self.append(request)",
        "        if request not in self.seen:\n"
        "            self.seen.add(request)\n            self.append(request)",
    ),
    "stale replies confirm a read": full(
        "reads",
        "        if self.role != Role.LEADER or reply.term",
        "        self.confirmed[sender] = max(self.confirmed.get(sender, 0), reply.round)\n"
        "        if self.role != Role.LEADER or reply.term",
    ),
    "snapshot from a stale leader installed": full(
        "snapshots",
        "        if not self.follow(sender, request.term):\n            return\n        new =",
        "        self.see_term(request.term)\n        self.restart_election_clock()\n        new =",
    ),
    "snapshot sent one entry too late": full(
        "snapshots", "if before < self.snapshot.last_index:", "if before + 1 < self.snapshot.last_index:"
    ),
    "oldest configuration in the log used": full(
        "membership",
        "reversed(self.log[: index - self.snapshot.last_index])",
        "self.log[: index - self.snapshot.last_index]",
    ),
    "get joins its client's earlier get": full(
        "reads",
        "        self.round += 1\n",
        "        for at, (earlier, *rest) in enumerate(self.reads):\n"
        "            if earlier.client == request.client:\n"
        "                self.reads[at] = (request, *rest)\n"
        "                return\n"
        "        self.round += 1\n",
    ),
    "only a server's first term waits for the no-op": full(
        "reads", "self.term_start = self.last", "self.term_start = self.term_start or self.last"
    ),
    "gets kept although the round starts again": full(
        "reads", "self.confirmed, self.reads = {}, []", "self.confirmed, self.round = {}, 0"
    ),
    "gets kept from an earlier term": full(
        "reads", "self.confirmed, self.reads = {}, []", "self.confirmed = {}"
    ),
    "lost snapshot not sent again": full(
        "snapshots",
        "self.round = 0",
        "self.round, self.sent = 0, set()",
        "            self.send(peer, InstallSnapshot(",
        "            if (peer, self.current_term, before) not in self.sent:\n"
        "                self.sent.add((peer, self.current_term, before))\n"
        "                self.send(peer, InstallSnapshot(",
    ),
    "candidate stays after a snapshot": full(
        "snapshots",
        "        if not self.follow(sender, request.term):\n            return\n        new =",
        "        role = self.role if request.term == self.current_term else Role.FOLLOWER\n"
        "        if not self.follow(sender, request.term):\n            return\n"
        "        self.role = role\n        new =",
    ),
    "snapshot sent with entries that are not applied": full(
        "snapshots",
        "InstallSnapshot(self.current_term, self.snapshot)",
        "InstallSnapshot(self.current_term, self.snapshot._replace(last_index=self.last_log_index))",
    ),
    "installation keeps the old configuration": full(
        "membership",
        "self.snapshot = new\n",
        "self.snapshot = new._replace(members=self.snapshot.members)\n",
    ),
    # mistakes that rarely or never cause damage among servers of the same solution
    "commit limited by the end of the log": full(
        "log", "min(request.leader_commit, match)", "min(request.leader_commit, self.last_log_index)"
    ),
    "heartbeat commits to the end of the log": basic(
        "log", "leader_commit, match)", "leader_commit, match if request.entries else self.last_log_index)"
    ),
    "figure 8 hidden by the no-op entry": full("log", "self.term_at(index) == self.current_term and ", ""),
    "stale rejection confirms a read": full(
        "reads",
        "        if not self.follow(sender, request.term):",
        "        if request.term < self.current_term:\n            return self.reject(sender, request)\n"
        "        if not self.follow(sender, request.term):",
    ),
    "cached configuration not rolled back": cached("truncates or ", ""),
    "cached configuration not refreshed by a snapshot": cached(
        _INSTALL_AND_REFRESH, "super().on_install_snapshot(sender, request)"
    ),
    "cached configuration kept if a snapshot has the old members": cached(
        _INSTALL_AND_REFRESH,
        "old = self.snapshot.members\n        super().on_install_snapshot(sender, request)\n"
        "        if self.snapshot.members != old:\n            self.refresh()",
    ),
    "cached configuration kept if its index is after the snapshot": cached(
        _INSTALL_AND_REFRESH,
        "later = self.log[max(0, request.snapshot.last_index - self.snapshot.last_index) :]\n"
        "        super().on_install_snapshot(sender, request)\n"
        "        if not any(isinstance(entry.command, Configuration) for entry in later):\n"
        "            self.refresh()",
    ),
    "cached configuration ignores the entries after a snapshot": cached(
        _INSTALL_AND_REFRESH,
        "old = self.snapshot\n        super().on_install_snapshot(sender, request)\n"
        "        if self.snapshot != old:\n            self.cached = self.snapshot.members",
    ),
    "cached configuration rolled back to the snapshot": cached(
        "if truncates or isinstance",
        "if truncates:\n            self.cached = self.snapshot.members\n        if isinstance",
    ),
    "cached configuration ignores the log at a restart": cached(
        "on_start()\n        self.refresh()", "on_start()\n        self.cached = self.snapshot.members"
    ),
    "cached configuration rolled back to commit_index": cached(
        "if truncates or isinstance",
        "if truncates:\n            self.cached = self.members_at(self.commit_index)\n        if isinstance",
    ),
    "cached configuration from a duplicate request": cached_from_request("not is_stale and not has_gap"),
    "cached configuration from a rejected request": cached_from_request("not is_stale and has_gap"),
    "cached configuration from a stale request": cached_from_request("is_stale"),
    "cached configuration from an old snapshot": cached_from_snapshot("request.term == self.current_term"),
    "cached configuration from a stale snapshot": cached_from_snapshot("request.term < self.current_term"),
    "duplicate put executed again": full(
        "kv",
        "if request.sequence > sequence:",
        'if request.sequence > sequence or (request.sequence, request.operation) == (sequence, "put"):',
    ),
    "only 16 sessions kept": full(
        "kv",
        "= (request.sequence, result)",
        "= (request.sequence, result)\n            self.sessions = dict(list(self.sessions.items())[-16:])",
    ),
    "non-member counts its own vote": full(
        "membership",
        "if self.me in self.members():",
        "if True:",
        "self.is_quorum(self.votes)",
        "2 * len(self.votes) > len(self.members())",
    ),
    "removed leader counts its own copy": full(
        "membership",
        "self.is_quorum(holders | {self.me})",
        "2 * (len(holders & set(self.members())) + 1) > len(self.members())",
    ),
    "new member gets no entries": full(
        "membership",
        "            self.send_entries(peer)",
        "            if peer in self.members_at(max(self.term_start, self.snapshot.last_index)):\n"
        "                self.send_entries(peer)",
    ),
    "term adopted only with a vote": basic(
        "log",
        "self.see_term(request.term)\n        mine = (self.last_log_term, self.last_log_index)",
        f"mine = (self.last_log_term, self.last_log_index)\n        if {_UP_TO_DATE}:\n"
        "            self.see_term(request.term)",
    ),
    "stale request not rejected": basic(
        "election", "self.send(sender, AppendReply(self.current_term, False))", "pass"
    ),
    "election needs an extra vote": basic("election", "len(self.votes))", "len(self.votes) - 1)"),
    "vote does not reset the timer": basic("election", "self.restart_election_clock()", "pass"),
    "heartbeats to one server only": basic(
        "election",
        "self.others:\n            self.send_entries",
        "self.others[:1]:\n            self.send_entries",
    ),
    "candidate sends heartbeats": basic(
        "election",
        "                self.on_heartbeat_timeout()",
        "            self.send(sender, AppendEntries(self.current_term, 0, 0, (), 0))",
    ),
    "entry appended with the last entry's term": basic(
        "log", "Entry(self.current_term, command)", "Entry(self.last_log_term or self.current_term, command)"
    ),
    "leader replaces its uncommitted entries": basic(
        "log",
        "self.log.append(Entry(self.current_term, command))",
        "self.log[self.commit_index :] = [Entry(self.current_term, command)]",
    ),
    "snapshot saved before the log is shortened": full(
        "snapshots",
        "self.log = self.log[index - self.snapshot.last_index :]",
        "base, self.snapshot = self.snapshot.last_index, snapshot\n        self.save()\n"
        "        self.log = self.log[index - base :]",
    ),
    "shortened log saved before the snapshot": full(
        "snapshots", "self.snapshot = snapshot", "self.save()\n        self.snapshot = snapshot"
    ),
    "heartbeat accepted without the consistency check": basic(
        "log",
        "prev_log_term:\n            self.send(sender, AppendReply(self.current_term, False))",
        "prev_log_term:\n            self.send(sender, AppendReply(self.current_term, not request.entries))",
    ),
    "heartbeat removes entries of earlier terms": basic(
        "log",
        "        for index, entry in",
        "        if not request.entries and self.last_log_term < request.term:\n"
        "            del self.log[request.prev_log_index :]\n        for index, entry in",
    ),
    "next_index falls below 1 without a retry": basic(
        "network", "= max(1, self.next_index[sender] - 1)\n            self.send_entries(sender)", "-= 1"
    ),
}
