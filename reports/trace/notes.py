"""Describe the notes of a trace, and changes in its conditions, as translatable phrases."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping

from tercet.core.trace import Conditions, Note

from ..i18n import Phrase, extract_numbers, join_phrases

#: The templates for holding and for releasing each component.
_HELD = {
    "disk": ("{0} waits for its disk", "{0} completes its disk writes"),
    "apply": ("{0} stops applying entries", "{0} applies entries again"),
    "install": ("{0} stops installing snapshots", "{0} installs snapshots again"),
}
#: A violation of a property from figure 3, or of read linearizability (``sim.checkers.invariants``).
_VIOLATION = re.compile(
    r"(election safety|leader append-only|log matching|leader completeness|state machine safety"
    r"|read linearizability): (.*)",
    re.DOTALL,
)
#: A field of a template that holds a member's ID, or a list of them.
_MEMBER_FIELD = re.compile(r"(?:\bmember |\bleader |\[)\{(\d+)\}")
#: The notes about the lab's clients, as templates.
_CLIENT_NOTES = {
    template: re.compile(re.sub(r"\{\d\}", "(.+)", template))
    for template in (
        "client {0} calls {1}",
        "client {0} retries {1}",
        "client {0} gets {1} from {2}",
        "a delayed copy of client {0}'s {1} arrives",
        "the response to client {0}'s {1} is lost",
    )
}


def note_text(note: Note) -> Phrase:
    """Return the text of a note as a phrase. A text without arguments is split by known patterns."""
    text = note.text
    if note.arguments:
        return text, *note.arguments
    if text.startswith("prints: "):
        return "prints: {0}", text.removeprefix("prints: ")
    if note.kind == "broken" and ": " in text:
        rule, _, details = text.partition(": ")
        return "{0}: {1}", rule, extract_numbers(details)
    if violation := _VIOLATION.fullmatch(text):
        return "{0}: {1}", violation[1], extract_numbers(violation[2])
    for template, pattern in _CLIENT_NOTES.items():
        if match := pattern.fullmatch(text):
            return template, *match.groups()
    starts_with_number = text.isascii() and text[:1].isdigit()
    return extract_numbers(text) if starts_with_number else text


def with_member_names(phrase: Phrase, names: Mapping[int, str]) -> Phrase:
    """Replace the member IDs in a phrase from ``extract_numbers``, or in its arguments, with ``names``.

    The template shows which numbers are members: ``("leader {0} in term {1}", "2", "3")`` gets the
    arguments "n2" and "3".
    """
    if not isinstance(phrase, tuple):
        return phrase
    template, *values = phrase
    member_fields = {int(field) for field in _MEMBER_FIELD.findall(str(template))}
    named: list[Phrase | int] = []
    for field, value in enumerate(values):
        if isinstance(value, tuple):
            named.append(with_member_names(value, names))
        elif field in member_fields:
            named.append(re.sub(r"\d+", lambda number: names.get(int(number[0]), number[0]), str(value)))
        else:
            named.append(value)
    return template, *named


def change_text(old: Conditions, new: Conditions, name_of: Callable[[int], str]) -> Phrase:
    """Describe how the links and nodes in ``new`` differ from those in ``old``."""
    return join_phrases(list(_changes(old, new, name_of)) or ["nothing changes"])


def _changes(old: Conditions, new: Conditions, name_of: Callable[[int], str]) -> Iterator[Phrase]:
    """Yield a phrase for each node that stops or resumes, each held component, and the changed links."""
    for template, nodes in (
        ("{0} is down", set(new.down) - set(old.down)),
        ("{0} is paused", set(new.paused) - set(old.paused)),
        ("{0} resumes", set(old.paused) - set(new.paused) - set(new.down)),
    ):
        for name in sorted(map(name_of, nodes)):
            yield template, name
    for node, component in sorted(set(old.held) ^ set(new.held)):
        hold, release = _HELD[component]
        template = hold if (node, component) in new.held else release
        yield template, name_of(node)
    for template, links in (
        ("links cut: {0}", set(new.cut) - set(old.cut)),
        ("links restored: {0}", set(old.cut) - set(new.cut)),
    ):
        if links:
            yield template, _links_text({(name_of(sender), name_of(to)) for sender, to in links})


def _links_text(links: set[tuple[str, str]]) -> str:
    two_way = [f"{sender} ↔ {to}" for sender, to in links if (to, sender) in links and sender < to]
    one_way = [f"{sender} → {to}" for sender, to in links if (to, sender) not in links]
    return ", ".join(sorted(two_way + one_way))
