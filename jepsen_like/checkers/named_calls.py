"""Find the calls that the text of a failed check in a workload file names.

Such a check reports only text, as in "ticket 103 was drawn twice". The calls are recognized by the values in
it. A mistake changes only which lines the story marks.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from ..history.format import Operation

_CALLS_MAX: Final = 10
_CALLS_PER_VALUE_MAX: Final = 4
#: The place and the source of a failed assertion, whose numbers are not values of the run.
_LOCATION: Final = re.compile(r" at \S+\.py:\d+: .*\Z")
_WORD: Final = re.compile(r"\w+(?:[-./:]\w+)*")


def named_calls(text: str, operations: Sequence[Operation]) -> list[Operation]:
    """Return up to 10 calls of ``client`` that ``text`` names, in the order of their starts.

    The first of these that occurs in the text decides: the ``invoke`` time of a call, as in its ``repr``; a
    whole result; or a part of a result, such as one field of a tuple.
    """
    text = _LOCATION.sub("", text)
    calls = sorted((call for call in operations if call.f == "client"), key=lambda call: call.invoke)
    results = [(str(call.result), call) for call in calls if call.result not in (None, "")]
    words = set(_WORD.findall(text))
    groups = (
        _mentioned(text, ((str(call.invoke), call) for call in calls))
        or _mentioned(text, results)
        or _mentioned(text, _distinctive_parts(text, words, results))
    )
    named = {call.invoke: call for group in groups for call in group[:_CALLS_PER_VALUE_MAX]}
    return sorted(list(named.values())[:_CALLS_MAX], key=lambda call: call.invoke)


def _mentioned(text: str, values: Iterable[tuple[str, Operation]]) -> list[list[Operation]]:
    """Return the calls of each value in ``text``. Rare values come first, and then those mentioned first."""
    calls_by_value: dict[str, list[Operation]] = defaultdict(list)
    for value, call in values:
        if value in text:
            calls_by_value[value].append(call)
    positions = {}
    for value in calls_by_value:
        # The result 3 is not part of "103", "3.5", "-3" or "job-3".
        if mention := re.search(rf"(?<![\w-])(?<!\d\.){re.escape(value)}(?!\w|\.\d)", text):
            positions[value] = mention.start()
    ordered = sorted(positions, key=lambda value: (len(calls_by_value[value]) > _CALLS_MAX, positions[value]))
    return [calls_by_value[value] for value in ordered]


def _distinctive_parts(
    text: str, words: set[str], results: Sequence[tuple[str, Operation]]
) -> list[tuple[str, Operation]]:
    """Return the numbers, IDs and quoted words of ``text`` that a few results contain, each with its call."""
    parts: list[tuple[str, Operation]] = []
    for word in sorted(words):
        if any(map(str.isdigit, word)) or f"'{word}'" in text:
            calls = [call for result, call in results if word in result and word in _WORD.findall(result)]
            if len(calls) <= _CALLS_MAX:
                parts += ((word, call) for call in calls)
    return parts
