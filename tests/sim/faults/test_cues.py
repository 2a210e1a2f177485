"""Cues name what a server has done, without knowing its protocol."""

from __future__ import annotations

from enum import Enum

import pytest

from tercet.sim.faults.cues import Cue, changed_fields, count_cues, message_kind

MS = 1_000_000


class Role(Enum):
    LEADER = 1


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (b'{"type": "vote_reply", "term": 3}', "type-vote_reply"),
        (b'["nack", "a", 7]', "nack"),
        (b"beef 12 accept", "accept"),
        (b"\x01\x02\x03\x04\x05", "size3"),
        (b"0" * 32 + b" late", "size6"),
    ],
)
def test_kind_of_a_message_is_its_first_words_or_its_size(data: bytes, kind: str) -> None:
    assert message_kind(data) == kind


def test_only_labels_are_part_of_a_change() -> None:
    new = {
        "role": "leader",
        "mode": Role.LEADER,
        "leads": True,
        "vote": "a",
        "id": "x17",
        "same": 1,
        "a,b": 1,
    }
    assert list(changed_fields({"same": 1}, new)) == [
        "role=leader",
        "mode=LEADER",
        "leads=True",
        "vote",
        "id",
    ]


def test_message_counts_only_after_half_a_timeout_without_its_kind() -> None:
    beats = [Cue(at * MS, "a", "message", "beat", "b") for at in (0, 100, 200, 400)]
    syncs = [Cue(at, "a", "sync") for at in (0, 1)]
    assert count_cues([*beats, *syncs, Cue(0, "client", "sync")], "ab", 300) == {"message.beat": 2, "sync": 2}


def test_replies_to_clients_count_only_if_the_servers_do_not_talk() -> None:
    reply = Cue(0, "a", "message", "reply", "client")
    assert count_cues([reply], "ab", 300) == {"message.reply": 1}
    assert count_cues([reply, Cue(0, "a", "message", "beat", "b")], "ab", 300) == {"message.beat": 1}
