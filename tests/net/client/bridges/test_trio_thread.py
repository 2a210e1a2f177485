"""The parts of ``trio_thread`` that need no thread."""

from functools import partial

from tercet.net.client.bridges.trio_thread import BlockingWait, Notifier, TrioThread


def test_waits_are_woken_in_the_order_in_which_they_began() -> None:
    """An order that depends on memory addresses would keep a simulated run from replaying."""
    notifier = Notifier()
    woken: list[int] = []

    def begin_wait(number: int) -> bool:
        """Nest 20 waits, as signal handlers can. The innermost one notifies them all."""
        if number == 20:
            notifier.notify()
            return True
        wait = BlockingWait(TrioThread())
        wait.post = lambda _: woken.append(number)  # type: ignore[assignment, misc]
        wait.until(partial(begin_wait, number + 1), notifier)
        return True

    begin_wait(0)
    assert woken == list(range(20))
