"""Find the few calls that decide why a register's history is invalid, and say why they conflict.

A failing core is invalid on its own, so it has every write that one of its calls may have observed, and what
those writes depend on. A *conflict* is smaller, because it removes no write: its calls contradict each other
whichever of the history's other writes have taken effect.

Most conflicts follow from counting. If a call leaves one value and a later call observes another, the
register has *changed* between them. Each change needs a write of its own, so there is a conflict if some
changes have fewer possible writes than their number. A stale read is one change without any. Other conflicts
are found by a search in which more and more calls are optional.

Source: Hall, "On representatives of subsets", 1935.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from math import inf
from typing import Final, NamedTuple, TypeAlias, cast

from msgspec.structs import replace

from tercet.sim.common.ddmin import ddmin

from ..history.format import Operation, Scalar
from ..history.timeline import shown
from .models import IMPOSSIBLE, CasRegister, Impossible, State, cas_pair, register_state
from .verdict import Budget, Limits
from .wgl import search

_CHANGES_MAX: Final = 10  # that the count considers; each takes a few passes over the history
_BLOCKED_MAX: Final = 2  # compare-and-sets in a conflict that cannot have matched
_SEARCH_LIMITS: Final = Limits(steps=300_000)  # for all searches together
_VALUES_MAX: Final = 32  # in a history that is searched, because a state is a set of them
_OPTIONAL: Final = "optional "  # precedes the ``f`` of a write that need not take effect

#: Returns the words for a call, such as "the read at 5".
Namer: TypeAlias = Callable[[Operation], str]


class Conflict(NamedTuple):
    """The decisive calls in the order of their starts, and one sentence on why they conflict."""

    calls: tuple[Operation, ...]
    sentence: str


def find_conflict(
    operations: Sequence[Operation], culprit: Operation, initial: Scalar, name: Namer
) -> Conflict | None:
    """Return a conflict among the calls on the key of ``culprit``, or None if none is found.

    The work is bounded: a few dozen passes over the history, and a fixed number of steps of the search.

    Args:
        operations: A whole history of registers.
        culprit: The successful call that cannot be linearized.
        initial: The value of a register before its first write.
    """
    calls = [
        call
        for call in operations
        if call.key == culprit.key and call.invoke <= _end(culprit) and _may_matter(call)
    ]
    calls.sort(key=_start)
    if _observes(culprit) and (changes := _changes_without_enough_writes(calls, culprit, initial)):
        return _counted_conflict(calls, changes, name)
    return _searched_conflict(calls, culprit, initial)


def _start(call: Operation) -> int:
    return call.invoke


def _end(call: Operation) -> float:
    """Return the last time at which a call may take effect."""
    return inf if call.returned is None else call.returned


def _may_matter(call: Operation) -> bool:
    """Return whether a call has a result, or may have written."""
    return call.f in CasRegister.operations and (call.outcome == "ok" or _writes(call))


def _writes(call: Operation) -> bool:
    """Return whether a call has written, or may have."""
    if call.outcome == "ok":
        return call.f == "write" or (call.f == "cas" and call.result is not False)
    return call.outcome == "info" and call.f != "read"


def _observes(call: Operation) -> bool:
    """Return whether a call proves which value the register had before it."""
    return call.outcome == "ok" and (call.f == "read" or (call.f == "cas" and _writes(call)))


def _value_before(call: Operation) -> State:
    """Return the value that a read has returned, or that a cas expects."""
    return cas_pair(call)[0] if call.f == "cas" else register_state(call.result)


def _value_after(call: Operation) -> State:
    """Return the value that a read has returned, or that a write or a cas writes."""
    if call.f == "cas":
        return cas_pair(call)[1]
    return register_state(call.result if call.f == "read" else call.value)


# -- counting -------------------------------------------------------------------------------------


class _Change(NamedTuple):
    """The register must have got the value that ``observer`` has observed, after it had another."""

    earlier: Operation | None  # has left the other value; None for the initial one
    observer: Operation
    writes: list[Operation]  # all that can have made the change
    blocked: list[Operation]  # the compare-and-sets that fit its time and value, but cannot have matched


def _changes_without_enough_writes(
    calls: Sequence[Operation], culprit: Operation, initial: Scalar
) -> list[_Change]:
    """Return changes to the culprit's value that have one write too few, earliest first, or else []."""
    if _value_before(culprit) != initial:
        since_the_start = _change(calls, None, culprit, initial)
        if not since_the_start.writes:
            return [since_the_start]
    # The write that has replaced a value explains more than a read of its result, so it wins a tie.
    choices = ([call for call in calls if call.f != "read"], calls)
    shortages = [_first_shortage(_changes_backward(calls, choice, culprit, initial)) for choice in choices]
    return min(filter(None, shortages), key=len, default=[])


def _first_shortage(changes: Iterable[_Change]) -> list[_Change]:
    """Return some of the first changes that have one write too few, earliest first, or else []."""
    made_by: dict[Operation, _Change] = {}
    for change in islice(changes, _CHANGES_MAX):
        rivals: list[_Change] = []
        if not _assign_write(change, made_by, rivals):
            return sorted(rivals, key=lambda rival: rival.observer.invoke)
    return []


def _changes_backward(
    calls: Sequence[Operation], witnesses: Sequence[Operation], culprit: Operation, initial: Scalar
) -> Iterator[_Change]:
    """Yield changes to the culprit's value, each before the last. ``witnesses`` may prove other values."""
    value = _value_before(culprit)
    all_observers = [call for call in calls if _observes(call) and _value_before(call) == value]
    others = [
        call for call in witnesses if (_observes(call) or _writes(call)) and _value_after(call) != value
    ]
    observers = [culprit]  # those that may end the next change
    while observers:
        earlier = next((call for call in reversed(others) if _end(call) < observers[-1].invoke), None)
        if earlier is None:
            if value != initial:
                yield _change(calls, None, min(observers, key=_end), initial)
            return
        # The sooner a change ends, the fewer writes can have made it.
        observer = min((call for call in observers if _end(earlier) < call.invoke), key=_end)
        yield _change(calls, earlier, observer, _value_after(earlier))
        # A cas from the value to another one ends one change, and begins the next.
        observers = [call for call in all_observers if call is earlier or _end(call) < earlier.invoke]


def _change(
    calls: Sequence[Operation], earlier: Operation | None, observer: Operation, old: State
) -> _Change:
    """Return the change between two calls, from the value ``old``, with the writes that can have made it."""
    begin = -inf if earlier is None else earlier.invoke
    between = [
        call
        for call in calls
        if _writes(call) and begin <= _end(call) and call.invoke <= _end(observer)
        if call is not earlier and call is not observer
    ]
    value = _value_before(observer)
    possible = _values_on_the_way(between, old, value)
    change = _Change(earlier, observer, writes=[], blocked=[])
    for call in between:
        if _value_after(call) != value:
            continue
        if call.f == "write" or _value_before(call) in possible:
            change.writes.append(call)
        elif _value_before(call) != value:  # a cas from the value to itself changes nothing
            change.blocked.append(call)
    return change


def _values_on_the_way(writes: Sequence[Operation], old: State, new: State) -> set[State]:
    """Return the values to which some order of the writes leads from ``old``, without passing ``new``."""
    pending = [old]
    successors: dict[State, list[State]] = defaultdict(list)
    for call in writes:
        if call.f == "cas":
            successors[_value_before(call)].append(_value_after(call))
        else:
            pending.append(_value_after(call))
    reached = set()
    while pending:
        value = pending.pop()
        if value != new:
            reached.add(value)
            pending += successors.pop(value, [])
    return reached


def _assign_write(change: _Change, made_by: dict[Operation, _Change], rivals: list[_Change]) -> bool:
    """Give a change a write of its own in ``made_by``, if necessary by giving other changes other writes.

    If that is impossible, return False. ``rivals`` then has changes with one write fewer than their number.
    """
    rivals.append(change)
    for write in change.writes:
        owner = made_by.get(write)
        if owner is None or (owner not in rivals and _assign_write(owner, made_by, rivals)):
            made_by[write] = change
            return True
    return False


def _counted_conflict(calls: Sequence[Operation], changes: list[_Change], name: Namer) -> Conflict:
    """Return the conflict of changes that have one write too few."""
    value = shown(_value_before(changes[0].observer))
    periods = ", and again ".join(_period(change, name) for change in changes)
    writes = sorted({write for change in changes for write in change.writes}, key=_start)
    marked = {call for change in changes for call in (change.earlier, change.observer) if call is not None}
    sentence = f"The value must have changed to {value} {periods}, but "
    if writes:
        marked.update(writes)
        sentence += f"only {' and '.join(map(name, writes))} can have done that"
        sentence += ", and a call takes effect at most once"
    elif blocked := changes[0].blocked[-_BLOCKED_MAX:]:
        marked.update(blocked)
        expected = " or ".join(dict.fromkeys(shown(_value_before(call)) for call in blocked))
        sentence += f"no call can have done that: {' or '.join(map(name, blocked))} needs the value "
        sentence += f"{expected}, which was not possible then"
    else:
        marked.update(_replaced_write(calls, changes[0]))
        sentence += "no call can have done that"
    return Conflict(tuple(sorted(marked, key=_start)), f"{sentence}.")


def _replaced_write(calls: Sequence[Operation], change: _Change) -> list[Operation]:
    """Return the last write of the value that a stale read has returned, or [] if there is none."""
    value = _value_before(change.observer)
    begin = -inf if change.earlier is None else change.earlier.invoke
    writes = [call for call in calls if _writes(call) and _value_after(call) == value and _end(call) < begin]
    return sorted(writes, key=_end)[-1:]


def _period(change: _Change, name: Namer) -> str:
    if change.earlier is None:
        return f"before {name(change.observer)}"
    return f"between {name(change.earlier)} and {name(change.observer)}"


# -- searching ------------------------------------------------------------------------------------


class _PossibleValues(CasRegister):
    """A register with optional writes. Its state is the set of the values that it may have."""

    def initial(self) -> State:
        return frozenset([super().initial()])

    def step(self, state: State, operation: Operation) -> State | Impossible:
        values = cast("frozenset[State]", state)
        call = replace(operation, f=operation.f.removeprefix(_OPTIONAL))
        after = {CasRegister.step(self, value, call) for value in values} - {IMPOSSIBLE}
        if call.f != operation.f:
            after |= values
        return frozenset(after) or IMPOSSIBLE

    def is_read_only(self, operation: Operation) -> bool:
        return False  # a read narrows the set


def _searched_conflict(calls: Sequence[Operation], culprit: Operation, initial: Scalar) -> Conflict | None:
    """Return successful calls that no order explains, even if all other writes are optional."""
    if len({_value_after(call) for call in calls}) > _VALUES_MAX:
        return None
    model = _PossibleValues(initial)
    budget = Budget(_SEARCH_LIMITS)
    optional = {call: replace(call, f=_OPTIONAL + call.f) for call in calls if _writes(call)}

    def if_conflicting(required: list[Operation], _: object = None) -> list[Operation] | None:
        if budget.exceeded():
            return None
        budget.steps += len(calls)  # for the preparation of the search
        kept = set(required)
        relaxed = [*required, *(write for call, write in optional.items() if call not in kept)]
        return required if search(relaxed, model, budget).verdict == "invalid" else None

    finished = [call for call in calls if _end(call) <= _end(culprit)]
    if not if_conflicting(finished):
        return None
    sentence = "No order of the marked calls gives their results, whichever other writes have taken effect."
    return Conflict(tuple(ddmin(finished, if_conflicting)), sentence)
