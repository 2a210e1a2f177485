"""The workloads and judges of campaigns on real processes: etcd's, or any that take etcd's flags.

The schedule is that of a simulated run, carried out by ``sim.faults.nemesis`` on links and lives that are
real (``world.py``). Real time is not idempotent: the same seed gives the same faults, not the same run.
"""

from __future__ import annotations

import shlex
import shutil
import tempfile
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import msgspec
import trio

from tercet.sim.cluster import member_names
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import LEADER, Fault, Schedule, draw_schedule, kinds_named
from tercet.sim.faults.nemesis import Nemesis
from tercet.sim.faults.operator import Operator
from tercet.sim.run import Result

from ..campaign.plan import Plan, Record, RunResult, conclude, workload_for, written_out
from ..campaign.store import save_run
from ..workloads.features.registry import FEATURES, faults_for
from ..workloads.kv import Workload, is_limited
from ..workloads.user import UserWorkload
from .disk import DAMAGES
from .fault_atlas import ProcessFaultAtlas
from .flags import draw_flags, entries_kept, flags_of_fields, words_of
from .load import RealSetting
from .logs import lines_of
from .processes import ClusterFailed, NeverStarted, ProcessCluster, require_whole_api
from .world import Members, Processes

__all__ = ["POSSIBLE", "RealRun", "carry_out_for_real", "program_named", "require_possible", "run_against"]

#: Kinds of ``sim.faults.catalog.KINDS`` that one machine can do to processes; docs/faults.md says why not
#: the others.
POSSIBLE: Final = (
    "partition", "isolate", "isolate-leader", "one-way", "deaf", "mute", "bridge", "ring",
    "latency", "wan-latency", "loss", "bandwidth", "clog", "reset", "half-open", "refuse",
    "kill", "pause",
    "compact", "defragment", "move-leader", "grow", "replace", "rolling-restart", "auth",
    "black-hole", "cut-snapshot", "wipe", *DAMAGES, "disk-full",
)  # fmt: skip
_ALWAYS: Final = "heavy-writes"  # the feature that keeps members busy while they are killed
#: Fields of ``MemberConfig`` that every etcd has a flag for: who asks for no others can be a feature.
_FLAGS: Final = frozenset({"auto_compaction_retention", "auth_token_ttl"})
_KILLS: Final = (1, 4)  # in a run in which anything may happen, beside those that are drawn with the rest
_DOWN_MS: Final = (100, 1000)
_PAUSE_MS: Final = 200  # the longest of a client between two calls: real time is dear
_FINISH_SECONDS: Final = 30.0  # for clients to end their last operations
_SETTLE_SECONDS: Final = 90.0  # for the operator to put right what it has changed: members are seldom let in
_POLL_SECONDS: Final = 0.1


class RealRun(NamedTuple):
    """One run; ``logs``: what each member has written."""

    outcome: RunResult
    record: Record
    logs: dict[str, bytes]


def _silent(doing: str) -> None:
    """Nobody wants to know."""


def program_named(text: str) -> list[str]:
    """A command line as words; ``ValueError`` when there is no such program."""
    words = shlex.split(text)
    if not words or shutil.which(words[0]) is None:
        raise ValueError(f"there is no program {text!r}: need a command that takes etcd's flags")
    return words


def require_possible(plan: Plan) -> None:
    """``ValueError`` when a plan asks for something that real processes of ``plan.against`` cannot do."""
    program_named(plan.against)
    if plan.faults != "none" and not _kinds(plan):
        raise ValueError(f"--faults {plan.faults}: real processes know {', '.join(POSSIBLE)}, all and none")
    if plan.mutation:
        raise ValueError("--mutation: bugs are planted in the simulated world only")
    options = workload_for(_possible(plan)).options
    if not options.keys() <= _FLAGS:
        raise ValueError(f"--workload {plan.profile} needs members with options: not with --against")
    if not _knows(program_named(plan.against), options):
        flags = ", ".join(f"--{name.replace('_', '-')}" for name in options)
        raise ValueError(f"--features {','.join(plan.features or ())} need members with {flags}")


def run_against(
    plans: Iterable[Plan], folder: Path, tell: Callable[[str], None] = _silent
) -> Generator[RunResult, None, None]:
    """Carry out plans one after the other; all that are not valid are kept in ``folder``.

    ``tell`` hears what is done at the moment, in a few words.

    Raises:
        NeverStarted: the program does not serve even before there are faults.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "campaign.jsonl").open("wb") as lines:
        for plan in plans:
            outcome, record, logs = carry_out_for_real(_possible(plan), tell)
            if outcome.verdict != "valid":
                save_run(folder / f"seed-{plan.seed}", outcome, record, logs=logs)
            lines.write(msgspec.json.encode(outcome) + b"\n")
            lines.flush()
            yield outcome


def _kinds(plan: Plan) -> tuple[str, ...]:
    return tuple(kind for kind in kinds_named(plan.faults) if kind in POSSIBLE)


def _possible(plan: Plan) -> Plan:
    """The plan written out, with faults that can be done to processes."""
    schedule = _draw_schedule(plan) if plan.schedule is None else plan.schedule
    features = plan.features
    if features is None:
        features = () if plan.profile else (_ALWAYS, _draw_feature(plan.seed, program_named(plan.against)))
    if plan.schedule is None and plan.faults == "all":
        schedule = faults_for(features, schedule, plan.seconds)
    return written_out(
        msgspec.structs.replace(
            plan,
            profile=plan.profile or "mix",
            features=features,
            pause_ms=plan.pause_ms or _PAUSE_MS,
            schedule=schedule,
            sizes=draw_flags(plan.seed, program_named(plan.against)) if plan.sizes is None else plan.sizes,
        )
    )


def _draw_schedule(plan: Plan) -> Schedule:
    """As for simulated members; where anything may happen some are killed, too: no fault is as real."""
    kinds, nodes = _kinds(plan), member_names(plan.nodes)
    drawn = draw_schedule(plan.seed, nodes, plan.seconds, kinds) if kinds else ()
    if plan.faults != "all":
        return drawn
    draw, total = stream(plan.seed, "against/kills"), round(plan.seconds * 1000)
    kills = (
        Fault(draw.randrange(total), "kill", draw.randint(*_DOWN_MS), (draw.choice((LEADER, *nodes)),))
        for _ in range(draw.randint(*_KILLS))
    )
    return tuple(sorted((*drawn, *kills)))


def _draw_feature(seed: int, program: Sequence[str]) -> str:
    """One that needs nothing of members but what every etcd has, and this program, too."""
    undemanding = [
        name
        for name, one in FEATURES.items()
        if one.drawn and one.options.keys() <= _FLAGS and not one.fault and _knows(program, one.options)
    ]
    return stream(seed, "against/features").choice(undemanding)


def _knows(program: Sequence[str], options: Mapping[str, object]) -> bool:
    """Whether a program has a flag for each of these fields."""
    return len(flags_of_fields(options, program)) == len(options)


def _flags(plan: Plan, workload: Workload | UserWorkload) -> tuple[str, ...]:
    """What is small, and what those who are there need."""
    return (*words_of(plan.sizes or {}), *flags_of_fields(workload.options, program_named(plan.against)))


def carry_out_for_real(plan: Plan, tell: Callable[[str], None] = _silent) -> RealRun:
    """Run and judge a plan that is written out; ``NeverStarted`` when there is nothing to judge."""
    workload = workload_for(plan)
    started, used = time.monotonic(), time.process_time()
    run = _Run(plan, workload, tell)
    with (
        tempfile.TemporaryDirectory(prefix="tercet-") as folder,
        ProcessCluster(
            Path(folder), plan.nodes, _flags(plan, workload), program_named(plan.against)
        ) as fleet,
    ):
        trio.run(run.main, fleet)
        if run.never_started is not None:
            raise run.never_started
        logs = {name: fleet.log(name) for name in fleet.names}
    result = Result(
        seed=plan.seed,
        nodes=plan.nodes,
        digest="",
        virtual_seconds=time.monotonic() - started,
        cpu_seconds=time.process_time() - used,
        operations=workload.operations,
        events=0,
        faults_fired=dict(sorted(run.chaos.fired.items())),
        points={},
        problems=run.problems,
        schedule=plan.schedule or (),
        bands=run.chaos.bands,
        compactions=run.operator.compactions,
        offices=[],
        logs={name: lines_of(text, run.began) for name, text in logs.items()},
    )
    tell("the answers are checked")
    outcome, record = conclude(plan, workload, result)
    return RealRun(msgspec.structs.replace(outcome, version=run.members.version), record, logs)


class _Run:
    """One run: the phases of ``sim.run``, in real time."""

    chaos: Nemesis
    operator: Operator
    world: Processes
    members: Members

    def __init__(self, plan: Plan, workload: Workload | UserWorkload, tell: Callable[[str], None]) -> None:
        self.plan, self.workload, self.tell = plan, workload, tell
        self.problems: list[str] = []
        self.never_started: NeverStarted | None = None
        self.began = 0  # ns since 1970: the run's zero

    async def main(self, fleet: ProcessCluster) -> None:
        """Let clients work while faults happen, then mend everything, and judge what is left."""
        async with trio.open_nursery() as nursery:
            self.world = world = Processes(fleet, nursery, self.plan.seed)
            self.members = members = Members(world, nursery, entries_kept(self.plan.sizes or {}))
            # Both use of their worlds what processes have, too, for the kinds in POSSIBLE.
            self.operator = Operator(cast(Any, world), cast(Any, members))
            self.operator.ward = ProcessFaultAtlas(world, members)
            self.chaos = Nemesis(
                cast(Any, world), members.names, members.leader, self.operator, members.left_behind
            )
            try:
                self.tell(f"{self.plan.nodes} members start")
                await members.start()
                await self._get_acquainted(fleet)
                await self._live()
                await self._judge(fleet)
            except NeverStarted as error:
                self.never_started = error
            except ClusterFailed as error:
                self._note(error)
            self._judge_ends()
            nursery.cancel_scope.cancel()

    async def _get_acquainted(self, fleet: ProcessCluster) -> None:
        """See what the server can do; one that has only a part of the API may also write keys of its own."""
        async with fleet.client() as client:
            await require_whole_api(client, self.plan.profile)
            if is_limited(self.plan.profile):
                start = (await client.get(b"\0")).header.revision
                recorder = self.workload.recorder
                recorder.header = msgspec.structs.replace(recorder.header, closed=False, start_revision=start)

    async def _live(self) -> None:
        """Clients work while faults happen, and until all are mended."""
        stop, began = trio.Event(), self.world.engine.begin()
        self.began = time.time_ns()
        async with trio.open_nursery() as clients:
            for number in range(self.plan.clients):
                clients.start_soon(self.workload.client, cast(Any, self._setting(number, stop, began)))
            self.tell(f"{len(self.plan.schedule or ())} faults in {self.plan.seconds:g} s")
            self.chaos.play(self.plan.schedule or ())
            await trio.sleep(self.plan.seconds)
            self._judge_ends()
            self.tell("all is mended")
            self.chaos.heal()
            await self._settle()
            stop.set()
            clients.cancel_scope.deadline = trio.current_time() + _FINISH_SECONDS

    async def _judge(self, fleet: ProcessCluster) -> None:
        """All members serve, hold the same, and have what was acknowledged."""
        self.tell("members must agree")
        try:
            await fleet.agree(self.members.names)
        except ClusterFailed as error:
            self._note(error, first=True)  # it may be why others found something, too
        for name in self.members.names:
            await fleet.healthy(name)

    def _note(self, error: ClusterFailed, first: bool = False) -> None:
        """Its first line: members' logs are kept beside the run."""
        self.problems.insert(0 if first else len(self.problems), str(error).partition("\n")[0])

    def _setting(self, number: int, stop: trio.Event, began: int) -> RealSetting:
        return RealSetting(lambda: self.members.endpoints, number, self.plan.clients, stop, began)

    def _judge_ends(self) -> None:
        for name in self.members.names:
            self.world.see_end(name)
        self.problems += self.world.failures
        self.world.failures.clear()

    async def _settle(self) -> None:
        """The operator puts right what it has changed."""
        with trio.move_on_after(_SETTLE_SECONDS):
            while self.operator.busy:  # noqa: ASYNC110 - jobs have no event
                await trio.sleep(_POLL_SECONDS)
        if busy := self.operator.busy:
            self.problems.append(f"{_SETTLE_SECONDS:g} s after healing: {', '.join(busy)} gets no answer")
            self.operator.stop()
