"""Every reason why the core rejects or ignores an input: rule id -> (explanation, source).

A ``Rejection`` in the effects names one of these rules, so traces, transcripts and the player can explain why
an input had no effect. Section numbers refer to Ongaro and Ousterhout 2014 unless they say "thesis".
"""

from __future__ import annotations

from typing import NamedTuple


class Rule(NamedTuple):
    sentence: str
    source: str


RULES: dict[str, Rule] = {
    "term/stale": Rule("A member rejects a request of an earlier term, and ignores such a response.", "5.1"),
    "message/stranger": Rule(
        "The message is addressed to another member or comes from an unknown peer.", "6"
    ),
    "message/late-reply": Rule("The response is for a request that is no longer pending.", "5.2"),
    "vote/already-voted": Rule("A member grants at most one vote per term.", "5.2"),
    "vote/counted-already": Rule("This voter's response has already been counted.", "5.2"),
    "vote/log-not-up-to-date": Rule("The candidate's log is less up to date than the voter's log.", "5.4.1"),
    "vote/leader-alive": Rule(
        "The voter had a message from a leader within the minimum election timeout.", "6; thesis 4.2.3"
    ),
    "election/not-a-voter": Rule("Only a voter may campaign.", "6; thesis 4.2.1"),
    "election/no-quorum-heard": Rule(
        "The leader has not heard from a quorum for an election timeout and steps down.", "thesis 6.2"
    ),
    "append/no-match": Rule("The log has no entry at prevLogIndex with term prevLogTerm.", "5.3"),
    "append/compacted": Rule(
        "The entry at prevLogIndex is compacted: the follower acknowledges its commitIndex instead.",
        "5.3; 7",
    ),
    "append/stale-rejection": Rule(
        "The rejection predates a later acknowledgment or the snapshot in flight.",
        "5.3",
    ),
    "append/ack-beyond-log": Rule("The follower acknowledged entries that this leader does not have.", "5.3"),
    "append/old-ack": Rule("The follower has already acknowledged a higher index.", "5.3"),
    "propose/no-leader": Rule("The member knows no leader that could append the proposal.", "8"),
    "propose/not-leader": Rule("A forwarded proposal reached a member that is not the leader.", "8"),
    "read/no-leader": Rule("The member knows no leader that could confirm a read index.", "8; thesis 6.4"),
    "read/not-leader": Rule("A forwarded read reached a member that is not the leader.", "8; thesis 6.4"),
    "read/old-round": Rule(
        "The heartbeat predates the round that the pending reads need, so its response confirms none of "
        "them.",
        "thesis 6.4",
    ),
    "read/no-such-round": Rule("The response is for a heartbeat that this leader never sent.", "thesis 6.4"),
    "read/leader-changed": Rule("The leader stepped down before a quorum confirmed the read.", "thesis 6.4"),
    "propose/transferring": Rule(
        "The leader accepts no proposals during a leadership transfer.", "thesis 3.10"
    ),
    "propose/uncommitted-limit": Rule(
        "The leader's uncommitted entries would exceed the size limit.", "thesis 11.1"
    ),
    "election/installing": Rule("A snapshot is being installed and is not durable yet.", "7"),
    "election/change-unapplied": Rule(
        "A configuration change is committed but not applied, so a quorum of the old configuration may "
        "no longer be valid.",
        "6; thesis 4.1",
    ),
    "append/installing": Rule("A snapshot is being installed: entries are accepted once it is durable.", "7"),
    "append/other-session": Rule(
        "The response predates the member's removal and re-addition.",
        "6; thesis 4.1",
    ),
    "heartbeat/not-held": Rule(
        "The follower lacks an entry that it had acknowledged, as after the loss of its disk. "
        "It notifies the leader.",
        "6; thesis 4.1",
    ),
    "snapshot/stale": Rule("The log is already committed or compacted beyond this snapshot.", "7"),
    "snapshot/not-needed": Rule(
        "The log already has the snapshot's entries: they are committed instead.", "7"
    ),
    "snapshot/installing": Rule("Another snapshot is being installed.", "7"),
    "snapshot/malformed": Rule("The snapshot's configuration is invalid.", "7"),
    "conf/not-ready": Rule(
        "The leader has not committed an entry of its own term yet.", "6; thesis 4.1, erratum of 2015"
    ),
    "conf/pending": Rule("The previous configuration change has not been applied yet.", "6; thesis 4.1"),
    "conf/joint": Rule("The configuration is joint: it must be left first.", "6; thesis 4.3"),
    "conf/not-joint": Rule("The configuration is not joint: there is nothing to leave.", "6; thesis 4.3"),
    "conf/no-voters": Rule("A configuration must have at least one voter, before and after a change.", "6"),
    "conf/bad-id": Rule("The ID 0 is reserved, so no member can have it.", "6"),
    "conf/malformed": Rule("The entry's data is not a valid configuration change.", "6"),
    "conf/refused": Rule("The state machine rejected the change, so the entry is a no-op.", "6"),
    "conf/leader-removed": Rule("The leader is no longer a voter and steps down.", "6; thesis 4.2.2"),
    "transfer/no-leader": Rule("The member knows no leader that could transfer leadership.", "thesis 3.10"),
    "transfer/not-leader": Rule(
        "A forwarded transfer request reached a member that is not the leader.", "thesis 3.10"
    ),
    "transfer/already-leader": Rule("The target is already the leader.", "thesis 3.10"),
    "transfer/not-a-voter": Rule("The target is not a voter, so it cannot become leader.", "thesis 3.10"),
    "transfer/under-way": Rule("A transfer to this target is already in progress.", "thesis 3.10"),
    "transfer/replaced": Rule("A transfer to another target replaced this one.", "thesis 3.10"),
    "transfer/timed-out": Rule("The target did not become leader within an election timeout.", "thesis 3.10"),
    "persisted/replaced": Rule("The persisted entry has since been replaced in the log.", "5.3"),
}
