"""Golden tests: every transcript must print its recorded output (``pytest --rewrite`` regenerates it).

``ETCD_SCENARIOS`` maps the scenarios in the ``testdata`` directory of etcd's raft library to these
transcripts. ``UNREACHABLE_RULES`` lists the rules that no transcript can trigger.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from tercet.core.raft import RULES
from tercet.sim.model.transcript import Transcript

_CORE = Path(__file__).parents[1]
_FILES = sorted((_CORE / "transcripts").glob("raft_*.txt"))

#: etcd scenario -> the transcripts that cover it. Empty if the feature does not exist here.
ETCD_SCENARIOS: Final[dict[str, tuple[str, ...]]] = {
    "async_storage_writes": ("replication", "restart", "power_cut_and_votes"),
    "async_storage_writes_append_aba_race": ("disk_old_write",),
    "async_storage_writes_apply_nonlocally_committed": ("replication",),
    "campaign": ("election", "split_vote"),
    "campaign_learner_must_vote": ("learner_votes",),
    "campaign_now_lease": ("lease_reads", "lease_promise"),
    "checkquorum": ("check_quorum",),
    "commit_index_regression": ("disk_lost",),
    "confchange_disable_validation": (),  # changes are always validated
    "confchange_v1_add_single": ("change_add_and_remove",),
    "confchange_v1_remove_leader": ("change_remove_leader",),
    "confchange_v1_remove_leader_stepdown": ("change_remove_leader",),
    "confchange_v2_add_double_auto": ("change_joint_automatic",),
    "confchange_v2_add_double_implicit": ("change_joint_automatic", "change_joint_single"),
    "confchange_v2_add_single_auto": ("change_add_and_remove", "change_learner"),
    "confchange_v2_add_single_explicit": ("change_joint_explicit", "change_joint_single"),
    "confchange_v2_replace_leader": ("change_replaces_leader", "change_new_leader_leaves"),
    "confchange_v2_replace_leader_stepdown": ("change_replaces_leader",),
    "forget_leader": ("early_election",),
    "forget_leader_prevote_checkquorum": ("early_election", "early_election_wrong_report"),
    "forget_leader_read_only_lease_based": ("early_election_lease",),
    "heartbeat_resp_recovers_from_probing": ("flow_unreachable", "flow_lost_append"),
    "lagging_commit": ("flow_lagging_commit",),
    "prevote": ("pre_vote_old_log", "returns_without_pre_vote"),
    "prevote_checkquorum": ("pre_vote_return",),
    "probe_and_replicate": ("figure_7", "conflict_repair"),
    "replicate_pause": ("flow_window", "flow_window_bytes", "flow_lost_append"),
    "single_node": ("single_node",),
    "slow_follower_after_compaction": ("snapshot_while_replicating", "snapshot_while_probing"),
    "snapshot_succeed_via_app_resp": ("snapshot_new_node", "snapshot_no_response"),
    "snapshot_succeed_via_app_resp_behind": ("snapshot_behind_again",),
    "vote": ("vote_old_log",),
}

#: Rules for messages and data that a correct member never sends.
UNREACHABLE_RULES: Final = (
    "append/ack-beyond-log",
    "read/no-such-round",
    "snapshot/malformed",
    "conf/malformed",
)


def run_file(text: str) -> str:
    """Run a transcript and return its text with each expected output replaced by the actual output."""
    transcript = Transcript()
    blocks = [_run_block(transcript, block) for block in text.strip().split("\n\n")]
    return "\n\n".join(blocks) + "\n"


def _run_block(transcript: Transcript, block: str) -> str:
    """Run the commands of a block, and return the block with their output after the line ``----``."""
    lines = block.split("\n")
    input_lines = lines[: lines.index("----")] if "----" in lines else lines
    commands = [line for line in input_lines if line and not line.startswith("#")]
    if not commands:
        return "\n".join(input_lines)
    return "\n".join([*input_lines, "----", transcript.run(commands)])


def test_transcripts_exist() -> None:
    assert len(_FILES) >= 60


@pytest.mark.parametrize("path", _FILES, ids=lambda path: path.stem)
def test_transcript_matches_its_recorded_output(path: Path, request: pytest.FixtureRequest) -> None:
    before = path.read_text()
    after = run_file(before)
    if request.config.getoption("--rewrite", default=False):
        path.write_text(after)
        return
    assert after == before


def test_every_etcd_scenario_maps_to_existing_transcripts() -> None:
    mapped = {name for names in ETCD_SCENARIOS.values() for name in names}
    assert sorted(mapped - {path.stem.removeprefix("raft_") for path in _FILES}) == []
    assert len(ETCD_SCENARIOS) >= 32


def test_readme_documents_every_command_in_use() -> None:
    key = (_CORE / "transcripts" / "README.md").read_text()
    blocks = [block for path in _FILES for block in path.read_text().split("\n\n")]
    heads = [block.partition("\n----\n")[0] for block in blocks]
    lines = [line.removeprefix("quietly ") for head in heads for line in head.splitlines()]
    used = {line.split()[0] for line in lines if line and not line.startswith("#")}
    assert {word for word in used if not re.search(f"`{word}[ `]", key)} == set()
    assert len(used) >= 30


def test_every_rejection_rule_appears_in_a_transcript() -> None:
    everything = "".join(path.read_text() for path in _FILES)
    assert {rule for rule in RULES if f"reject {rule}" not in everything} == set(UNREACHABLE_RULES)


@pytest.mark.parametrize("path", _FILES, ids=lambda path: path.stem)
def test_transcript_starts_with_a_description_and_a_source(path: Path) -> None:
    intro = path.read_text().split("\ncluster")[0]
    assert all(line.startswith("# ") and len(line) <= 116 for line in intro.splitlines())
    text = intro.replace("\n# ", " ")
    assert re.search(r"section \d|sections \d|[Ff]igure \d|thesis \d|bug [a-z]+-[a-z]|etcd's", text), intro
