"""The two inputs of a simulated test: the arguments of ``simulate``, and the options of pytest."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

import hypothesis

from tercet.core.suggest import unknown_name_message

from ..faults.catalog import Environment, excluded_names, parse_kinds
from .budget import Shard
from .failure_files import FailureFiles
from .last_failure import LastFailure
from .plan import FileSystem, TestPlan
from .runner import AsyncTest, PytestSession
from .runs import SimulationResult, WorldConfig
from .space import SearchSpace


@dataclass(frozen=True, kw_only=True)
class DecoratedTest:
    """A test with the arguments of its ``simulate``."""

    function: AsyncTest
    #: Creates the data with which each run starts. It runs once, if given.
    set_up_function: AsyncTest | None
    world_config: WorldConfig
    #: The faults to inject. Their kinds depend on whether the programs turn out to embed members.
    faults: str
    #: The rules for what a power cut may lose.
    file_system: FileSystem
    #: The seeds to run. If None, Hypothesis searches instead.
    seeds: Sequence[int] | None
    #: The situations that some run must reach.
    required_situations: tuple[str, ...]

    @property
    def name(self) -> str:
        """The name of the test outside pytest."""
        return f"{self.function.__module__}.{self.function.__qualname__}"

    @property
    def has_faults(self) -> bool:
        """Whether any kind of fault is allowed."""
        return bool(parse_kinds(self.faults))

    def search_space(self, baseline: SimulationResult, shard: Shard) -> SearchSpace:
        """Return what a search may vary, given the run without faults."""
        # The flags say what the test contains, which decides the kinds of fault that "all" stands for.
        environment = Environment.SIMULATOR | Environment.PROGRAMS
        if baseline.has_members:
            environment |= Environment.MEMBERS
        return SearchSpace(
            baseline,
            parse_kinds(self.faults, environment),
            self.world_config.members,
            self.file_system,
            shard,
            self.world_config.longest_fault_seconds,
            hands_over=_allows_hand_overs(self.faults),
            excluded=excluded_names(self.faults),
        )

    def program_hosts(self, result: SimulationResult) -> list[str]:
        """Return the hosts of a run that are or could be exempt, which excludes the members."""
        exempt_hosts = [name for name in result.names if name in self.world_config.exempt_hosts]
        return [*result.hosts[self.world_config.members :], *exempt_hosts]

    def require_known_exempt_hosts(self, known_hosts: Collection[str]) -> None:
        """Raise ``ValueError`` if an exempt host is unknown. After a typo, faults would hit that host."""
        for name in sorted(self.world_config.exempt_hosts):
            if name not in known_hosts:
                raise ValueError(f"exempt: {unknown_name_message('host', name, known_hosts)}")


@dataclass(frozen=True, kw_only=True)
class Invocation:
    """How a test is run. The pytest plugin builds one for each item, and otherwise the defaults apply."""

    #: Under pytest, the test's ID without the shard.
    name: str
    #: The names of the parameters that ``@given`` supplies.
    generated_names: tuple[str, ...] = ()
    #: The part of the search that this process makes. The default is the whole search.
    shard: Shard = field(default_factory=Shard)
    #: The wall time for which the search goes on. If None, its usual budget applies.
    search_seconds: float | None = None
    #: Whether a search of a test with writes makes only their main faults.
    is_quick: bool = False
    #: The text of the only plan to run. If None, the test makes a search.
    replay_plan_text: str | None = None
    #: The value of the option ``--hypothesis-seed``, or None.
    command_line_seed: object = None
    #: Whether one summary counts all calls, for the plugin to print. Otherwise each search prints its own.
    collects_summary: bool = False
    #: False in a process that another pytest has started, and of which that reads only the exit code.
    needs_report: bool = True
    #: The HTML page and the trace of a failure. If None, they are not saved.
    failure_files: FailureFiles | None = None
    #: Returns the HTML page of a failure, given the test's name, the run, its error and the commands.
    render_page: Callable[[str, SimulationResult, BaseException, list[str]], str] | None = None
    #: Gives access to pytest's fixtures and to the fork server.
    session: PytestSession | None = None
    #: The argument that selects this test in the directory in which the user has started pytest.
    pytest_argument: str | None = None

    @property
    def is_replay(self) -> bool:
        """Whether the test runs one given plan instead of a search."""
        return self.replay_plan_text is not None

    @property
    def hash_seed_of_forks(self) -> int | None:
        """The PYTHONHASHSEED of the fork server if that makes the runs, and otherwise None."""
        return None if self.session is None else self.session.hash_seed_of_forks

    def replay_command(self, plan: TestPlan) -> str:
        """Return the shell command that runs this test with only this plan, and the same hash seed.

        Python's hash seed decides the order of sets, so a failure may depend on it. Outside pytest, the test
        has no ID, so the result is a sentence with the options.
        """
        hash_seeds = _own_hash_seeds() if self.hash_seed_of_forks is None else self.hash_seed_of_forks
        options = f"--tercet-replay '{plan}' --tercet-hash-seed {hash_seeds}"
        if not self._test_id():
            return f"run {self.name.rpartition('.')[2]} under pytest, with {options}"
        return f"pytest {shlex.quote(self._test_id())} {options}"

    def _test_id(self) -> str:
        """Return the ID by which pytest selects this test, or "" outside pytest."""
        if self.pytest_argument is not None:
            return self.pytest_argument
        current_test = os.environ.get("PYTEST_CURRENT_TEST", "")  # such as "test_a.py::test_b (call)"
        test_id, _, _phase = current_test.rpartition(" ")
        return test_id

    def last_failure(
        self, test: DecoratedTest, settings: hypothesis.settings, targets: object
    ) -> LastFailure:
        """Return the stored plan of this test. It is retried only while ``targets`` has the same text."""
        if self.pytest_argument is None:  # without pytest's ID, different tests can have the same name
            return LastFailure(hypothesis.settings(database=None), key="")
        allowed_faults = (test.faults, test.file_system, test.world_config.longest_fault_seconds)
        return LastFailure(settings, key=f"{self.name} {allowed_faults} {targets}")


def _allows_hand_overs(faults: str) -> bool:
    """Return whether ``faults`` has "all", and excludes neither SIGTERM nor the kill that it can cause."""
    has_all = "all" in map(str.strip, faults.split(","))
    return has_all and {"kill", "terminate"} <= set(parse_kinds(f"{faults},terminate"))


def _own_hash_seeds() -> str:
    """Return this process's hash seed, or a range to try if Python drew one, which cannot be recovered."""
    seed = os.environ.get("PYTHONHASHSEED", "")
    return seed if seed.isdigit() else "1-10"
