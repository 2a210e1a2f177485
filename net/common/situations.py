"""``reached``, with which a program notifies a simulated test that a situation has occurred.

Production code may call it, so this module does not import the simulator.
"""

from __future__ import annotations

from typing import Final

from .simulation_hook import SimulationHook

#: Passes the argument of each call of ``reached`` to the simulated run.
SITUATIONS: Final = SimulationHook[str]()


def reached(situation: str) -> None:
    """Record that a situation has occurred, for the sometimes assertions of a simulated test.

    ``simulate(sometimes=[...])`` fails if no run of its search reaches one of the listed situations. The
    test and every program on a simulated host can call this function. Outside a simulation, it does nothing,
    so the call can stay in production code.

    Example::

        @tercet.simulate(sometimes=["a worker restarted"], faults="kill", seeds=10)
        async def test_worker(world):
            starts = []

            async def work():
                starts.append(world.now)
                if len(starts) > 1:
                    tercet.reached("a worker restarted")
                await trio.sleep(10)

            await world.host("worker").run(work)

    Args:
        situation: A fixed name, such as "a retry happened".

    Raises:
        TypeError: In a simulation, ``situation`` is not a string.

    Source: Antithesis, "Sometimes assertions".
    """
    SITUATIONS.send(situation)
