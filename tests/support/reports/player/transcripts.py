"""Play the commands of a transcript, and return its trace."""

from __future__ import annotations

from itertools import accumulate

from tercet.core.trace import Conditions, Header, Trace
from tercet.reports.ablations import without
from tercet.sim.model.transcript import InteractionEnv, Transcript

ELECTED = "cluster 1 2 3 pre_vote=no check_quorum=no, campaign 1, settle"


def trace_of(transcript: Transcript) -> Trace:
    records = tuple(transcript.env.records)
    members = {record.node: f"n{record.node}" for record in records if record.node}
    return Trace(Header(world="transcript", members=tuple(members.items())), records, False)


def played(commands: str) -> Trace:
    transcript = Transcript(InteractionEnv(watch=True), without)
    transcript.run(commands.split(", "))
    return trace_of(transcript)


def conditions_of(trace: Trace) -> list[Conditions]:
    return list(accumulate(trace.records, Conditions.after, initial=Conditions()))[1:]
