"""The delta debugging loop that all shrinkers share."""

from tercet.sim.common.ddmin import ddmin


def test_result_is_minimal_and_keeps_the_order() -> None:
    assert ddmin(range(100), lambda rest, _: rest if {7, 50, 99} <= set(rest) else None) == [7, 50, 99]


def test_single_items_are_retried_after_a_removal() -> None:
    failing = ([1, 2], [2])  # 1 can be removed only after 3
    assert ddmin([1, 2, 3], lambda rest, _: rest if rest in failing else None) == [2]


def test_search_continues_with_the_items_that_the_attempt_returns() -> None:
    attempts = []

    def attempt(rest: list[int], removed: list[int]) -> list[int] | None:
        attempts.append((rest, removed))
        return [2] if 2 in rest else None

    assert ddmin(range(4), attempt) == [2]
    assert attempts == [([2, 3], [0, 1]), ([], [2]), ([], [2])]
