"""Guess which calls have written the values that a call has read, for a model that is a class.

A class does not declare its reads and writes, so this compares the words in the reprs of arguments and
results. A wrong guess changes only which calls a report marks. ``checkers.evidence.excluded_writes`` applies
the same rule to the built-in models, whose operations it knows.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from difflib import SequenceMatcher
from typing import Any, Final, NamedTuple, Protocol

from ..checkers.evidence import SHOWN_WRITES_MAX

WORD: Final = re.compile(r"[\w.:/-]+")
_OPENING: Final = frozenset("([{")
_CLOSING: Final = frozenset(")]}")
_BRACKETS: Final = _OPENING | _CLOSING
_TOKEN: Final = re.compile(rf"{WORD.pattern}|[()\[\]{{}}]")
#: These words identify no write. The last one follows a quoted key in the repr of a dict.
_COMMON_WORDS: Final = frozenset({"None", "True", "False", ":"})
#: Aligning a result with the arguments takes quadratic time, so only this many of their tokens count.
_ALIGNED_TOKENS_MAX: Final = 500


class Call(Protocol):
    """What this module needs of a recorded call."""

    args: tuple[Any, ...]
    kwargs: Any
    invoke: int
    returned: int | None
    outcome: Any
    result: Any


class _Value(NamedTuple):
    """A word that a call has read, and the word of its arguments that names the key, if there is one."""

    word: str
    key: str | None


def excluded_writers(calls: Sequence[Call], reader: Call) -> list[int]:
    """Return the indexes of up to ``SHOWN_WRITES_MAX`` writers of the values that ``reader`` has returned.

    Each has failed, or began after ``reader`` had returned. The writers of a value that no other call can
    have produced come first, and among them those closest to the read.
    """
    read_end = reader.returned
    assert read_end is not None
    decisive: set[int] = set()
    others: set[int] = set()
    for writers in _writers_of_values(calls, reader):
        earlier = [index for index in writers if calls[index].invoke < read_end]
        failed = [index for index in earlier if calls[index].outcome == "fail"]
        if failed == earlier:
            decisive.update(writers)
        else:
            others.update(failed)

    def rank(index: int) -> tuple[bool, int, int]:
        return index not in decisive, abs(calls[index].invoke - read_end), index

    return sorted(decisive | others, key=rank)[:SHOWN_WRITES_MAX]


def _writers_of_values(calls: Sequence[Call], reader: Call) -> Iterator[set[int]]:
    """For each value that ``reader`` has read, yield the indexes of the calls with it in their arguments."""
    values = _values_read(reader)
    words = {value.word for value in values}
    keys = {value.key for value in values if value.key is not None}
    writers: dict[_Value, set[int]] = defaultdict(set)
    for index, call in enumerate(calls):
        if call is reader:
            continue
        keys_by_depth: list[set[str]] = [set()]  # those so far in each open bracket
        for token in _argument_tokens(call):
            if token in _OPENING:
                keys_by_depth.append(set())
            elif token in _CLOSING and len(keys_by_depth) > 1:  # a string may have an unmatched bracket
                keys_by_depth.pop()
            if token in words:
                for key in (None, *set().union(*keys_by_depth)):
                    writers[_Value(token, key)].add(index)
            if token in keys:
                keys_by_depth[-1].add(token)
    for value in values:
        # Small numbers recur as keys and as the values of other keys, so prefer a call with the same key.
        yield writers[value] or writers[_Value(value.word, None)]


def _values_read(reader: Call) -> set[_Value]:
    """Return the words of a result that do not merely repeat the call's arguments.

    The key of such a word is the last repeated word before it, as in ``["r", 1, None] -> ["r", 1, 77]``, or
    else the first argument, as in ``get(1) -> 77``.
    """
    arguments = _argument_tokens(reader)[:_ALIGNED_TOKENS_MAX]
    result = _TOKEN.findall(repr(reader.result))
    blocks = SequenceMatcher(None, arguments, result, autojunk=False).get_matching_blocks()
    repeated = {position for block in blocks for position in range(block.b, block.b + block.size)}
    no_values = _BRACKETS | _COMMON_WORDS
    key = next((token for token in arguments if token not in no_values), None)
    values = set()
    for position, token in enumerate(result):
        if token in no_values:
            continue
        if position in repeated:
            key = token
        else:
            values.add(_Value(token, key))
    if values or "None" in result:
        return values
    # The call has confirmed its arguments, as a successful ``cas(77, 78)`` in a file does.
    return {_Value(token, None) for token in result if token not in no_values}


def _argument_tokens(call: Call) -> list[str]:
    return _TOKEN.findall(repr((*call.args, *call.kwargs.values())))
