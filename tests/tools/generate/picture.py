"""Draw the README's picture of an election."""

from __future__ import annotations

import click

from tercet.core.trace import Header, Trace
from tercet.reports.trace.svg import render_still
from tercet.sim.model.transcript import Transcript
from tercet.sim.model.transcript.messages import TRANSCRIPT_WORLD

from tests.support.paths import ROOT

ELECTION = ROOT / "reports" / "gallery" / "election.svg"


def election_picture() -> str:
    """Return an SVG of an election in basic Raft, which needs fewer terms than one with PreVote."""
    transcript = Transcript()
    transcript.run(["cluster 1 2 3 4 5 pre_vote=no check_quorum=no", "campaign 1", "settle"])
    transcript.run(["propose 1 x=1", "settle", "crash 1", "campaign 2", "settle"])
    env = transcript.env
    members = tuple((node, env.name(node)) for node in env.peers)
    header = Header(program="tercet lesson", world=TRANSCRIPT_WORLD, members=members)
    trace = Trace(header, tuple(env.records), truncated=False)
    return render_still(trace, len(trace.records), title="Five members replace a leader that has crashed")


@click.command()
def main() -> None:
    """Rewrite the README's picture of an election."""
    ELECTION.write_text(election_picture(), encoding="utf-8")
