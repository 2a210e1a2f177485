"""How the components of a member describe their pending work. Only the simulator's checkers use it.

A class declares those of these tuples of names that it needs:

- ``COMPONENTS``: the attributes with the components that it owns. One may be a tuple or a dict of them.
- ``PENDING_WORK``: the counters, queues, flags and locks that are zero, empty or free in an idle member.
- ``BACKGROUND_TASKS``: the methods whose tasks run until the member stops. The default is ``("run",)``.
  If its feature is disabled, such a task may return before it first waits. That needs no declaration.
- ``OPTIONAL_TASKS``: the methods whose tasks may end, but may also run in an idle member.

A component with a sleeping task, a counter or a deadline also has a method ``report_work(report)``, which
changes nothing and is called while all tasks are suspended. It also reports for its connections and
streams. It computes the report from its queues: the task's own condition for sleeping would share its bugs.

To add a component, name it in its owner's ``COMPONENTS``. ``tests/sim/checkers/test_quiescence.py`` fails if
a component, a task, or an attribute that looks like pending work is not declared.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Final, NamedTuple

#: Fixed: only for checkers, and several times the longest interval at which a member polls.
DEADLINE_SECONDS: Final = 3.0


class Wait(NamedTuple):
    """Work that needs no other member. It must end, or change its ``position``, within ``seconds``."""

    owner: object
    what: str  # describes a stall; unique within the member
    position: object
    seconds: float = DEADLINE_SECONDS
    needs_disk: bool = False  # the time for which the disk is busy does not count
    needs_lookup: bool = False  # nor does that of one name lookup
    entry: int = 0  # the first one that waits; 0 if it is other work


class WorkReport:
    """Receives the pending work of components. Each checker overrides the methods that its rules need.

    ``owner`` is the component that has the work. ``about`` leads the explanation of a failure to a log index,
    a v2 key, a lease, a watcher or another component.
    """

    #: Whether to report counters, and whatever else visits each request, connection or watcher.
    is_audit = False
    #: Whether to report leftovers.
    expects_idle = False
    #: In an audit, returns the number of tasks that run an object's methods, apart from background tasks.
    tasks_of: Callable[[object], int]

    def queue(self, owner: object, what: str, work: object, sleeper: object, about: object = None) -> None:
        """Report a task's input. ``work`` is true if the task could proceed, and ``sleeper`` if it sleeps."""

    def counter(self, owner: object, name: str, value: int, held: int) -> None:
        """Report a counter and the sum over its holders. Omit it while some of its work is in no queue."""

    def wait(self, wait: Wait) -> None:
        """Report work that has a deadline."""

    def leftover(self, owner: object, what: str, amount: object, about: object = None) -> None:
        """Report work that no attribute in ``PENDING_WORK`` shows. ``amount`` is false in an idle member."""


def components_of(owner: object) -> list[object]:
    """Return a component and all that it owns, directly or not, in the order of their declarations."""
    components = [] if owner is None else [owner]  # None stands for a disabled component
    for name in getattr(owner, "COMPONENTS", ()):
        owned = attrgetter(name)(owner)
        if isinstance(owned, dict):
            owned = tuple(owned.values())
        for component in owned if isinstance(owned, tuple) else (owned,):
            components += components_of(component)
    return components
