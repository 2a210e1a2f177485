"""Turn the recorded run of each rule into two plays: without the rule, and the same events with it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.core.trace import Header, Note, Trace
from tercet.reports.ablations import without as disable_rule
from tercet.reports.i18n import LANGUAGES, Phrase, join_phrases, render_phrase
from tercet.reports.player.page import NO_PICTURE, Play, RuleGroupView, RuleIndex, RuleView, StageView, packed
from tercet.reports.trace.view import MESSAGES_ONLY, STATE_CHANGE, StepView, View, view_of
from tercet.sim.model.harm import HarmKind, Run, replay
from tercet.sim.model.transcript.messages import TRANSCRIPT_WORLD

from .rules import Rule, catalog, recorded_runs

#: While a client waits, members repeat themselves. The player shows this many steps, and then skips ahead.
_MAX_STOPS_WHILE_WAITING: Final = 20


class RulePlay(NamedTuple):
    """A play, and the trace from which its what-if branches start."""

    play: Play
    trace: Trace


@cache
def rule_play(name: str, *, is_enabled: bool) -> RulePlay:
    """Replay the run of the rule called ``name``, with that rule or without it."""
    rule = next(rule for rule in catalog().rules if rule.name == name)
    run = _replay(rule, is_enabled=is_enabled)
    marked_step = _first_difference(run, _replay(rule, is_enabled=not is_enabled))
    # With the rule, the read that otherwise gets a wrong response is often still waiting at the end of the
    # events. Let the cluster run until it responds. ``recovery`` has the positions of those further steps.
    recovery = run.finish_read() if run.harm is None else range(0)
    play_name = rule.play_name(is_enabled=is_enabled)
    members = tuple((node, run.env.name(node)) for node in run.env.peers)
    header = Header(program="tercet lesson", world=TRANSCRIPT_WORLD, members=members, comment=play_name)
    trace = Trace(header, tuple(run.env.records), truncated=False)
    title = _localized(("With the rule: {0}" if is_enabled else "Without the rule: {0}", name))
    view = view_of(trace, title=title["en"])
    stages = tuple(_stages(rule, run, view, marked_step, recovery, is_enabled=is_enabled))
    play = Play(name=play_name, title=title, about=rule.rule, view=view, trace=packed(trace), stages=stages)
    return RulePlay(play, trace)


def _replay(rule: Rule, *, is_enabled: bool) -> Run:
    recorded = recorded_runs()[rule.name]
    disabled_rule = "" if is_enabled else rule.name
    return replay(rule.scope, recorded.seed, recorded.events, disable_rule, disabled_rule, watch=True)


def _first_difference(run: Run, other: Run) -> int:
    """Return the position of the first step or restart in ``run`` whose result differs in ``other``.

    Each record has the digest of its member's state, so both cores had the same state and event there.
    """
    pairs = zip(run.env.records[run.first :], other.env.records[other.first :], strict=False)
    for position, (record, counterpart) in enumerate(pairs, run.first):
        # Notes list the disabled rules, and the note that disables one shifts all later times.
        if not isinstance(record, Note) and record != replace(counterpart, time_ns=record.time_ns):
            return position
    raise AssertionError("the rule never acts in its recorded run")


def named_rule_play(play_name: str) -> RulePlay | None:
    """Return the play with a name such as ``without-heartbeats``, or None if no rule has it."""
    for rule in catalog().rules:
        for is_enabled in (False, True):
            if rule.play_name(is_enabled=is_enabled) == play_name:
                return rule_play(rule.name, is_enabled=is_enabled)
    return None


def rule_play_names() -> set[str]:
    """Return the names of the plays of ``rule_index``."""
    return {rule.play_name(is_enabled=is_enabled) for rule in catalog().rules for is_enabled in (False, True)}


def rule_index() -> RuleIndex:
    """Return the player's list of rules, with all their plays."""
    groups = [RuleGroupView(group.title, tuple(map(_rule_view, group.rules))) for group in catalog().groups]
    remarks = [(remark.text, source_text(remark.source)) for remark in catalog().without_switch]
    return RuleIndex(tuple(groups), tuple(remarks), tuple(play for play, _ in _all_plays()))


def rule_traces() -> dict[str, Trace]:
    """Return the trace of each play of ``rule_index``, by the play's name."""
    return {play.name: trace for play, trace in _all_plays()}


def _all_plays() -> Iterator[RulePlay]:
    for rule in catalog().rules:
        yield rule_play(rule.name, is_enabled=False)
        yield rule_play(rule.name, is_enabled=True)


def _rule_view(rule: Rule) -> RuleView:
    return RuleView(
        name=rule.name,
        source=source_text(rule.source),
        rule=rule.rule,
        without=rule.without,
        harm=harm_summary(rule),
        play_without=rule.play_name(),
        play_with=rule.play_name(is_enabled=True),
    )


def harm_summary(rule: Rule) -> dict[str, str]:
    """Return the harm that a client sees without ``rule``, in a few words of each language."""
    if rule.is_outage:
        return _localized("no progress during needless elections")
    return _localized(rule.scope.harm.value)


def source_text(source: str) -> dict[str, str]:
    """Return a source such as "figure 2; thesis 3.8" in each language."""
    chinese = source.replace("figure", "图").replace("thesis", "博士论文").replace(" to ", " 至 ")
    if source.startswith("thesis"):
        return {"en": source, "zh": chinese}
    return {"en": f"Raft {source}", "zh": f"Raft {chinese}"}


def _localized(phrase: Phrase) -> dict[str, str]:
    return {language: render_phrase(phrase, language) for language in LANGUAGES}


def _paragraphs(*texts: dict[str, str]) -> dict[str, str]:
    return {language: "\n\n".join(text[language] for text in texts) for language in LANGUAGES}


def _stages(
    rule: Rule, run: Run, view: View, marked_step: int, recovery: range, *, is_enabled: bool
) -> Iterator[StageView]:
    """Yield the stages of a rule's play: the initial state, the recorded events, the recovery, the verdict.

    Args:
        marked_step: The step in which the rule acts, or would have acted. It has a stage of its own.
        recovery: The steps after the events in which a waiting read completes. If empty, it has no stage.
    """
    initial_step = run.first - 1
    last_step = len(view.steps) - 1
    introduction = _paragraphs(rule.rule, _localized(_initial_state(rule, run, is_enabled=is_enabled)))
    yield StageView(
        chapter=_localized("The rule"), caption=introduction, stops=(initial_step,), picture=initial_step
    )
    caption = rule.without
    if is_enabled:
        caption = _localized(
            "The same events happen with the rule, except those that are no longer possible."
        )
    stops: list[int] = []
    for event, span in run.spans:
        stops += _stops(event, span, view.steps)
    is_last_a_response = view.steps[last_step].kind == "client"
    if is_last_a_response and not recovery:
        stops.remove(last_step)  # the stage of the verdict shows it
    before = tuple(at for at in stops if at < marked_step)
    if before:
        same = _localized("These steps are the same with and without the rule.")
        yield StageView(chapter=_localized("The run"), caption=same, first=run.first, stops=before)
    yield _marked_stage(rule, view, marked_step, is_enabled=is_enabled)
    after = tuple(at for at in stops if at > marked_step)
    if after:
        chapter = _localized("With the rule" if is_enabled else "Without the rule")
        yield StageView(chapter=chapter, caption=caption, first=marked_step + 1, stops=after)
    if recovery:
        yield StageView(
            chapter=_localized("The run continues"),
            caption=_localized(
                "The read has no response yet. From now on, all members run, all messages arrive, and the "
                "client repeats its read. Only the main steps are shown."
            ),
            first=recovery.start,
            stops=tuple(at for at in recovery if _is_main_step(view.steps[at])),
        )
    verdict = _localized(_verdict(rule, run))
    if not is_enabled and not after:  # no other stage has explained the harm
        verdict = _paragraphs(verdict, rule.without)
    yield StageView(
        chapter=_localized("Result"),
        caption=verdict,
        first=last_step,
        stops=(last_step,),
        picture=NO_PICTURE if is_last_a_response else last_step,
    )


def _marked_stage(rule: Rule, view: View, step: int, *, is_enabled: bool) -> StageView:
    member = view.name_at(view.steps[step])
    caption = {
        language: render_phrase(("With the rule, {0} {1}.", member, action), language)
        for language, action in rule.action.items()
    }
    if not is_enabled:
        caption = _paragraphs(caption, _localized("In this run, the rule is disabled."))
    chapter = _localized("The rule acts here" if is_enabled else "The rule would act here")
    return StageView(chapter=chapter, caption=caption, first=step, stops=(step,), is_marked=True)


def _initial_state(rule: Rule, run: Run, *, is_enabled: bool) -> Phrase:
    """Describe the switch, the other settings and the first picture."""
    switch = "In this run, the rule is enabled." if is_enabled else "In this run, the rule is disabled."
    if rule.scope.start:
        state = "At the start, n1 leads term 1, and every member has its no-op entry."
    else:
        state = "At the start, there is no leader, and every log is empty."
    config = run.env.peers[1].config
    extensions = {"PreVote": config.pre_vote, "CheckQuorum": config.check_quorum}
    settings: list[Phrase] = [
        ("{0} is on" if is_on else "{0} is off", name)
        for name, is_on in extensions.items()
        if name != rule.name
    ]
    if config.read_only_lease:
        settings.append("reads use the leader's lease")
    if rule.scope.harm == HarmKind.NO_PROGRESS:
        settings.append("each message takes one tick")
    if config.max_append_entries == 1:
        settings.append("each AppendEntries has at most one entry")
    return "{0} {1} {2}", switch, ("Settings: {0}.", join_phrases(settings)), state


def _stops(event: str, span: range, steps: tuple[StepView, ...]) -> list[int]:
    """Return the steps that the player shows of one event."""
    lets_time_pass = event.startswith(("pass", "retry"))
    if not lets_time_pass:
        # The search has removed every delivery that does not matter, so even a heartbeat is shown.
        return [at for at in span if _is_notable(steps[at])]
    # The members repeat themselves meanwhile. Show each distinct step once, and every response to a client.
    first_of_each: dict[object, int] = {}
    for at in span:
        step = steps[at]
        if _is_notable(step) and (step.kind != "tick" or step.weight >= STATE_CHANGE):
            first_of_each.setdefault((step.node, step.title, step.details), at)
    shown = list(first_of_each.values())[:_MAX_STOPS_WHILE_WAITING]
    responses = [at for at in span if steps[at].kind == "client"]
    return sorted({*shown, *responses})


def _is_main_step(step: StepView) -> bool:
    """Return whether a step is a response to a client, or changes a member's role, log or commit index."""
    return step.kind == "client" or bool(step.change.keys() & {"role", "add", "commit"})


def _is_notable(step: StepView) -> bool:
    """Return whether a step changes a member's state, or is a request, a delivery or a tick that sends."""
    if step.kind in ("propose", "readindex", "receive", "tick"):
        return step.weight >= MESSAGES_ONLY
    return step.weight >= STATE_CHANGE


def _harmless_verdict(run: Run) -> Phrase:
    """Describe a run without harm: its responses, its last read and its unacknowledged writes."""
    requests = run.clients.requests
    completed = [request for request in requests if request.returned is not None]
    verdict: Phrase = (
        "No harm. The members have responded to {0} of {1} requests, and no read lacks an acknowledged "
        "write.",
        len(completed),
        len(requests),
    )
    read = run.clients.last_read
    if read is not None and read.returned is not None:
        keys = "{" + ", ".join(read.result) + "}"
        response = "{0} has responded to the last read with {1}.", run.env.name(read.member), keys
        verdict = "{0} {1}", verdict, response
    unacknowledged: list[Phrase] = [
        request.data for request in requests if request.is_write and request.returned is None
    ]
    if unacknowledged:
        template = "No member has acknowledged {0}. Such a write may or may not take effect."
        verdict = "{0} {1}", verdict, (template, join_phrases(unacknowledged))
    return verdict


def _verdict(rule: Rule, run: Run) -> Phrase:
    """Describe the harm that a client has seen in the run of ``rule``, or that there is none."""
    harm = run.harm
    if harm is None:
        return _harmless_verdict(run)
    server = run.env.name(harm.request.member)
    if rule.is_outage:
        return (
            "No progress during a needless election. A healthy leader was deposed, and a client has repeated "
            "its request at {0} for {1} ticks without a response. The cluster recovers after the election, "
            "but with the rule, there is no election to wait for.",
            server,
            run.scope.deadline_ticks,
        )
    if harm.missing is None:  # no acknowledged write is missing from a read
        return (
            "No progress. A client has repeated its request at {0} for {1} ticks without a response, "
            "although a majority is running and connected. An election timeout has 10 to 19 ticks.",
            server,
            run.scope.deadline_ticks,
        )
    assert harm.missing.index is not None
    acknowledged_by = run.env.name(harm.missing.member)
    arguments = acknowledged_by, harm.missing.data, server
    if harm.kind == HarmKind.STALE_READ:
        return (
            "Stale read. {0} had acknowledged {1} before this read began, but {2} does not return it.",
            *arguments,
        )
    return (
        "Lost write. {0} had acknowledged {1} before this read began, but {2} does not return it. {2} has "
        "applied another entry at index {3}.",
        *arguments,
        harm.missing.index,
    )
