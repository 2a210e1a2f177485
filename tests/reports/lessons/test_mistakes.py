"""Mistakes in a lesson file get errors that name the file, the line and the remedy."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.reports.lessons.commands import lesson as command
from tercet.reports.lessons.lesson import parse_lesson
from tercet.reports.lessons.runner import play_lesson
from tercet.reports.lessons.yaml_nodes import BadLesson

#: A valid lesson that elects n1. Each case continues it.
ELECTED = """\
title: t
about: a
stages:
  - do: |
      cluster 1 2 3
      # Comments and empty lines count as lines.

      campaign 1
      settle
"""

#: Precedes the mistake in a case, and is removed from it.
HERE = "@@"


def check_error(marked: str, words: str) -> None:
    """Check that a lesson fails on the line of ``HERE``, with an error that contains ``words``."""
    line = marked[: marked.index(HERE)].count("\n") + 1
    with pytest.raises(BadLesson) as caught:
        play_lesson(parse_lesson(marked.replace(HERE, ""), file="my.yaml"))
    assert str(caught.value).startswith(f"my.yaml: line {line}: ")
    assert words in str(caught.value)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("@@", "the file is empty"),
        ("@@{", "close the bracket"),
        ("@@- do: cluster 1", "the lesson needs fields, but is a list"),
        ("@@title: t", "add `about:`"),
        ("@@title:t\nabout: a", "colon and a space"),
        ("@@title\uff1at\nabout: a", "ASCII colon"),
        ("title: t\nabout: a\nstages:\n  @@do: cluster 1", "start each item on a line with `- `"),
        ("title: t\nabout: a\nstages:\n  - @@cluster 1", "write them as in `- do:"),
        ("title: t\nabout: a\nstages:\n  - @@caption: c", "no stage has a `do` field"),
        ("title: t\nabout: a\nstages:\n  - do: @@campaign 1", "start with `cluster 1 2 3`"),
        ("title: {en: t, zh: t}\nabout: @@a\nstages:\n  - do: cluster 1", "`about` has no translation"),
    ],
)
def test_mistake_in_the_outline(text: str, words: str) -> None:
    check_error(text, words)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("@@\tcaption: c", "tab; use spaces"),
        ("   @@caption: c", "wrong indentation"),
        ("@@caption: c", "`caption` is not a field of the lesson; correct its indentation"),
        ("      @@caption: c", "align it with `do`"),
        ("      @@- tick 1", "remove the dash"),
        ("      @@propose 1 x; settle", "give each its own line"),
        ("    @@caption c\n  - do: tick 1", "colon and a space"),
        ("    caption: @@Note: c", "contains a colon; put the whole text in double quotes"),
        ("    caption: @@`c` is", "double quotes"),
        ("    caption: @@entry #2", "`#` starts a comment"),
        ('    caption: @@"c\n  - do: tick 1', "add the closing quote"),
        ('    caption: @@"c\n  - do: tick 1\n    expect: "1: leader"', "add the closing quote"),
        ("    caption: @@\x07", "delete it"),
        ("    caption:@@", "`caption` is empty"),
        ("    caption: @@{en: c}", "add `zh: ...`"),
        ("    caption:\n      en: c\n      @@cn: c", "unknown language 'cn'; use en and zh"),
        ("    caption: @@{en: a, b, zh: c}", "double quotes"),
        ("    @@captoin: c", "did you mean caption?"),
        ("    @@do: tick 1", "already has `do` on line 4"),
        ("    introduces: @@trem", "did you mean term?"),
        ("    introduces: @@term", "add it to the lesson's `hides`"),
        ("    quiet: @@maybe", "write true or false"),
        ("    question: @@q\n    incorrect: [a]", "add `correct: ...`"),
        ("    question: q\n    correct: a\n    incorrect: @@b", "needs a list"),
        ("    question: q\n    correct: a\n    incorrect: @@[a, b]", "contains the correct choice"),
        ("    correct: @@a", "needs a `question`"),
        ("  - do:\n      @@tick 1\n      tick 2", "write `|`"),
        ("  - do: @@>\n      tick 1\n      tick 2", "write `|`"),
        ("  - do:\n      - tick 1\n      - @@heal", "stage 2: 'heal' has no effect"),
        ("  - do: &twice |\n      @@crash 2\n  - do: *twice", "stage 3: 'crash 2' has no effect"),
        ("    expect:\n      @@1: leader", "double quotes"),
        ("    expect: @@leader", "as in `1: leader term=2`"),
        ("    expect: @@'1: leeder'", "did you mean leader?"),
        ("    expect: @@'1: trem=1'", "did you mean term?"),
        ("    expect: @@'2: leader=n1'", "as in `leader=1`"),
        ("    expect: @@'7: leader'", "use one of n1 n2 n3"),
        ("    expect: @@'broken:'", "got 'no violation'"),
        ("  - expect: @@'rejected: read/no-leader'", "got 'no rejected request'"),
        ("    expect: |\n      1: leader\n      @@2: leader", "expected '2: leader', got '2: follower"),
        ("      propose 1 x\n    expect: @@'1: commit=2'", "arrive only with `deliver` or `settle`"),
    ],
)
def test_mistake_in_a_stage(text: str, words: str) -> None:
    check_error(f"{ELECTED}{text}\n", words)


@pytest.mark.parametrize(
    ("commands", "words"),
    [
        ("delivr 1->2", "did you mean deliver?"),
        ("kill 1", "did you mean crash?"),
        ("quiet tick 1", "`quietly settle`"),
        ("tick", "write `tick 1`"),
        ("crash 1 2", "one member per command"),
        ("crash 7", "use one of n1 n2 n3"),
        ("transfer 1 two", "use one of n1 n2 n3"),
        ("deliver 1 -> 2", "write `deliver 1->2`"),
        ("cut 1-2", "write `cut 3`"),
        ("disk stall 2", "write `disk hold 2`"),
        ("change 1 4", "write `change 1 +4 -3`"),
        ("cluster 1 2 3 prevote=no", "did you mean pre_vote?"),
        ("cluster 1 2 3 pre_vote=false", "need yes or no"),
        ("cluster 1 2 3 seed=no", "need a number"),
        ("cluster 1 2 3 bootstrap=true", "write `cluster 1 2 3`"),
        ("without pre-vote", "did you mean 'PreVote'?"),
        ("join 2", "use a new number"),
        ("deliver 1->2", "first make a member send one"),
        ("tick 1, deliver 2->1", "use a link that has one: n1->n2 n1->n3"),
        ("tick 1, deliver 1->2#2", "there is no message #2"),
        ("crash 2, campaign 2", "restart it first"),
        ("crash 2, crash 2", "already down"),
        ("crash 2, disk hold 2", "`restart` it first"),
        ("disk release 2", "already released"),
        ("cut 1, heal 2 | 3", "`cut` the link first"),
        ("cut 1, quietly cut 1->2", "already cut"),
        ("settle", "no message is in flight"),
        ("tick 1, late 1->3", "already the last"),
        ("tick 1 0", "has no effect"),
        ("state", "check the state with `expect`"),
        ("campaign 1", "the member is the leader"),
        ("change 1 +2", "already a voter"),
        ("change 1 -9", "there is no member n9"),
        ("without joint quorum, without joint quorum", "already disabled"),
        ("without joint quorum, cluster 1 2", "swap the two"),
        ("cluster 1 2, propose 1 x", "First elect one"),
        ("join 4, campaign 4", "add `expect: 'rejected: election/not-a-voter'`"),
        (
            "without ReadIndex quorum check, cut 1, tick 3 10, campaign 2, settle, read 1 7",
            "add `expect: 'broken: read linearizability:'`",
        ),
    ],
)
def test_mistake_in_the_last_command(commands: str, words: str) -> None:
    lines = "".join(f"      {line}\n" for line in commands.split(", "))
    check_error(ELECTED + lines.removesuffix("\n") + HERE, words)


def test_expected_rejection_is_no_mistake() -> None:
    stage = "  - do: [cluster 1 2, read 1 7]\n    expect: 'rejected: read/no-leader'\n"
    assert len(play_lesson(parse_lesson(ELECTED + stage)).spans) == 2


@pytest.mark.costly
@pytest.mark.parametrize(
    ("ending", "words"),
    [(b"      heal\n", "stage 1: 'heal' has no effect"), (b"    caption: caf\xe9\n", "this is not UTF-8")],
)
def test_check_prints_the_path_and_the_line(tmp_path: Path, ending: bytes, words: str) -> None:
    file = tmp_path / "my.yaml"
    file.write_bytes(ELECTED.encode() + ending)
    result = CliRunner().invoke(command, ["check", str(file)])
    assert result.exit_code == 2
    assert result.output.startswith(f"tercet lesson: {file}: line 10: {words}")
