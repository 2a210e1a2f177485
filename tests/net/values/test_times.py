"""Whether a time is accepted depends on its type and its ``tzinfo``, and never on the date."""

from __future__ import annotations

from dataclasses import make_dataclass
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from functools import cache
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import tercet
from tercet.net.values.arguments import encode_arguments

from tests.support.net.statemachine.edits import VALUE_PLACES, WRAPPERS, Store, Typed
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import conversion, deploy, read, release, run

LONDON = ZoneInfo("Europe/London")
OFFSET = timezone(timedelta(hours=2))
LOCAL_ZONES = [LONDON, ZoneInfo("Europe/Berlin"), timezone(timedelta(0), "GMT")]
ZONES = [None, UTC, ZoneInfo("UTC"), OFFSET, *LOCAL_ZONES]
SEASONS = [datetime(2027, month, 5, 9) for month in (1, 4, 7, 10)]
#: London repeats 01:30 in this night, and Berlin 02:30.
REPEATED = [datetime(2027, 10, 31, hour, 30, fold=fold) for hour in (1, 2) for fold in (0, 1)]


def is_local(zone: tzinfo | None) -> bool:
    return any(zone is local for local in LOCAL_ZONES)  # GMT equals UTC


def times_in(zone: tzinfo | None) -> list[Any]:
    return [time(9, tzinfo=zone), *(when.replace(tzinfo=zone) for when in SEASONS + REPEATED)]


@cache
def store_for(place: str, kind: type) -> Store:
    return Store(place, Typed(kind, None))


@pytest.mark.parametrize(
    ("place", "zone"),
    [
        pytest.param(
            place, zone, marks=() if place == "item" or zone in (OFFSET, LONDON) else pytest.mark.nightly
        )
        for place in [*VALUE_PLACES, "job", "dict key", "set"]
        for zone in ZONES
    ],
    ids=str,
)
def test_stored_time_is_judged_by_its_zone(place: str, zone: tzinfo | None) -> None:
    for value in times_in(zone):
        store = store_for(place, type(value)).holding(value)
        harness = Harness(store.machine)
        failure = store.write(harness)
        if is_local(zone):
            assert "without its time zone" in failure.message
        else:
            assert [found.isoformat() for found in store.read(harness, store)] == [value.isoformat()]


@pytest.mark.parametrize("zone", ZONES, ids=str)
def test_argument_and_result_are_judged_by_their_zone(zone: tzinfo | None) -> None:
    values = times_in(zone)[1:]

    class Log(tercet.StateMachine):
        @tercet.command
        def take(self, times: list[datetime]) -> None: ...

        @tercet.command
        def give(self, index: int) -> datetime:
            return values[index]  # type: ignore[no-any-return]

    harness = Harness(Log)
    for index, value in enumerate(values):
        if is_local(zone):
            assert "without its time zone" in harness.call("give", index).message
            with pytest.raises(TypeError, match="without its time zone"):
                encode_arguments(Log.take.function, [(value,)], {})
        else:
            text = harness.call("give", index)
            assert datetime.fromisoformat(text) == value
            assert text in encode_arguments(Log.take.function, [(value,)], {})


@pytest.mark.parametrize("place", ["table key", "job key"])
@pytest.mark.parametrize("zone", [LONDON, OFFSET], ids=str)
def test_key_is_an_instant_on_every_date(place: str, zone: tzinfo) -> None:
    for value in times_in(zone)[1:]:
        store = store_for(place, datetime).holding(value)
        harness = Harness(store.machine)
        assert store.write(harness) is None
        if place == "job key":
            assert run(harness, lambda self, key=value: self.data.fail(key, "error")) is None
            assert run(harness, lambda self, key=value: self.data.retry(key)) is None
        assert store.read(harness, store) == [value.astimezone(UTC)]


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("kind", [datetime, Any])
def test_nested_local_time_is_rejected_in_winter(wrapper: str, kind: Any) -> None:
    store = Store("item", WRAPPERS[wrapper](Typed(kind, datetime(2027, 1, 5, tzinfo=LONDON))))
    assert "without its time zone" in store.write(Harness(store.machine)).message


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("text", ["2027-01-05T09:00+00:00", "2027-07-05T09:00+01:00"])
def test_time_from_a_browser_in_london_keeps_its_offset_all_year(wrapper: str, text: str) -> None:
    typed = WRAPPERS[wrapper](Typed(datetime, datetime.fromisoformat(text)))
    store = Store("item", typed)
    harness = Harness(store.machine)
    assert store.write(harness) is None
    assert repr(store.read(harness, store)) == repr([typed.value])


def test_default_and_result_of_a_conversion_keep_their_offset() -> None:
    def postpone(old: dict[str, Any]) -> dict[str, Any]:
        return {"start": datetime.fromisoformat(str(old["start"])) + timedelta(hours=1)}

    nine = datetime(2027, 7, 5, 9, tzinfo=OFFSET)
    old: Any = make_dataclass("Booking", [("start", datetime)])
    new: Any = make_dataclass("Booking", [("start", datetime), ("booked", datetime, nine)])
    harness = Harness(release({"data": list[old]}, data=[old(nine)]))
    deploy(harness, release({"data": list[new]}, version=2, postpone=conversion(new, 2, postpone)))
    harness.rewrite()
    assert read(harness) == [{"start": "2027-07-05T10:00:00+02:00", "booked": nine.isoformat()}]


def test_zone_is_rejected_in_an_initial_value_and_if_the_encoding_stays_the_same() -> None:
    local = time(9, tzinfo=LONDON)
    with pytest.raises(TypeError, match="without its time zone"):
        release({"opens": time}, opens=local)
    harness = Harness(release({"opens": time}, opens=time(9)))
    assert "without its time zone" in run(harness, lambda self: setattr(self, "opens", local)).message
