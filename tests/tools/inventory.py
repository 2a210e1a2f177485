"""List what operators and clients can do, and record which of it the default campaign does.

The command runs the first plans of a default campaign, and writes what they exercise to
``exercised.json``. ``test_inventory.py`` compares that file with the current lists. Exercised means:

- for a flag, that a member has started with a value other than the default;
- for an RPC, that a member has called its handler;
- for a function or method of the client library, that it has been called;
- for a kind of batch or a hedge, that a run has checked its results for linearizability.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any, Final
from unittest.mock import patch

import click

import tercet
from tercet.core.wire.services import METHODS
from tercet.jepsen_like.campaign.choices import BLOCK_SEEDS
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.net.client.rpc.client import ClientStatistics
from tercet.net.config.flag_table import FLAGS, TABLE, Effect
from tercet.net.config.member_config import MemberConfig
from tercet.net.server.services.declare import Rule, rules_of
from tercet.net.world import World
from tercet.sim.cluster import Cluster, SimMember

from .default_campaign import default_plans
from tests.support.paths import TESTS

EXERCISED_FILE: Final = TESTS / "jepsen_like" / "campaign" / "exercised.json"

#: The fields of ``MemberConfig`` whose flags have other names. A flag without a field is never recorded.
_FLAGS_OF_FIELDS: Final = {
    "heartbeat_interval_ms": "heartbeat-interval",
    "election_timeout_ms": "election-timeout",
    "machines": "machine",
    "trace_file": "trace",
}


def inventory() -> set[str]:
    """Return the flags that have an effect, the RPCs, and the client's functions, batches and hedges."""
    used = {flag.name for flag in TABLE if flag.effect is Effect.USED}
    aliases = {f"experimental-{name}" for name in used}
    return {
        *(f"--{name}" for name in used - aliases),
        *METHODS,
        *client_functions(),
        *ClientStatistics._fields,
    }


def client_functions() -> dict[str, tuple[object, str]]:
    """Return the owner and the attribute of each public function and method of the client library."""
    functions: dict[str, tuple[object, str]] = {}
    for name in tercet.__all__:
        exported = getattr(tercet, name)
        module = getattr(exported, "__module__", "")
        if not module.startswith("tercet.net.client"):
            continue
        is_only_declared = name.startswith("Sync") and name != "SyncClient"
        if is_only_declared or module.endswith(".rpc.values"):  # these implement no operation
            continue
        if inspect.isfunction(exported):
            functions[name] = sys.modules[exported.__module__], name
        for method_name, method in inspect.getmembers(exported, inspect.isfunction):
            is_operation = method.__module__.startswith("tercet.") and not method.__module__.endswith(".loss")
            if is_operation and not method_name.startswith("_"):
                functions[f"{name}.{method_name}"] = exported, method_name
    return functions


@contextmanager
def recording() -> Iterator[set[str]]:
    """Yield a set that receives the items that simulated runs exercise."""
    exercised: set[str] = set()
    defaults = MemberConfig()

    def recorded_member(cluster: Cluster, world: World, config: MemberConfig) -> SimMember:
        for field in dataclasses.fields(config):
            flag = _FLAGS_OF_FIELDS.get(field.name, field.name.replace("_", "-"))
            if flag in FLAGS and getattr(config, field.name) != getattr(defaults, field.name):
                exercised.add(f"--{flag}")
        return SimMember(cluster, world, config)

    def call_handler(path: str, handler: Callable[..., Any], *arguments: Any) -> Any:
        exercised.add(path)
        return handler(*arguments)

    def recorded_rules(service: object) -> Iterator[tuple[Rule, Callable[..., Any]]]:
        for rule, handler in rules_of(service):
            yield rule, partial(call_handler, rule.path, handler)

    with ExitStack() as patches:
        patches.enter_context(patch("tercet.sim.cluster.SimMember", recorded_member))
        patches.enter_context(patch("tercet.net.server.services.dispatch.rules_of", recorded_rules))
        for name, (owner, attribute) in client_functions().items():
            function = getattr(owner, attribute)
            recorded = _announced(function, partial(exercised.add, name))
            for holder in _importers_of(function) if inspect.ismodule(owner) else [owner]:
                patches.enter_context(patch.object(holder, attribute, recorded))
        yield exercised


def _importers_of(function: Callable[..., Any]) -> list[object]:
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] == "tercet"]
    return [module for module in modules if vars(module).get(function.__name__) is function]


def _announced(function: Callable[..., Any], announce: Callable[[], None]) -> Callable[..., Any]:
    """Return a function that first calls ``announce``. The client's bridges look for ``async def``."""

    @wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        announce()
        return function(*arguments, **keywords)

    @wraps(function)
    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)

    return call_async if inspect.iscoroutinefunction(function) else call


@click.command()
@click.option("--runs", type=click.IntRange(min=1), default=BLOCK_SEEDS, show_default=True)
def main(runs: int) -> None:
    """Record the flags, RPCs and client methods that the default campaign exercises in exercised.json."""
    with recording() as exercised:
        for plan in default_plans(range(1, runs + 1)):
            outcome, _ = run_plan(plan)
            exercised.update(name for name, count in outcome.client_statistics.items() if count)
            print(f"seed {plan.seed}: {outcome.verdict}; {len(exercised)} items so far", flush=True)
            if outcome.verdict == "invalid":
                sys.exit(outcome.reason)
            # After each run, so that the file states what an interrupted command has found.
            table = {"runs": plan.seed, "exercised": sorted(exercised)}
            EXERCISED_FILE.write_text(json.dumps(table, indent=0) + "\n")
