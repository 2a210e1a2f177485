"""Campaigns against an existing cluster. They inject no faults and leave no keys behind.

Clients reach each endpoint through a private gRPC proxy that adds a unique prefix to every key. Writes by
other users of the cluster affect the checkers only by advancing the revision.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Generator, Iterable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from tercet.core.errors import Rejected, TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc import Compare, Delete, Get, RpcClient, open_client
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.config import MemberConfig
from tercet.net.proxies.grpc.server import ProxyConfig, run_proxy
from tercet.net.real.world import real_world
from tercet.sim.engine.seeds import stream
from tercet.sim.run import Result
from tercet.sim.violation import Checker, Violation

from ..campaign.plan import Plan, Record, RunResult, check_run, resolve_plan, workload_for
from ..campaign.store import save_run
from ..workloads.registry import WORKLOADS, with_main
from .key_diff import differing_keys
from .load import RealClientContext
from .port_reservation import HOST
from .processes import require_whole_api

__all__ = ["parse_endpoints", "require_observable", "run_observing"]

#: Workloads that never compact and use only requests that the proxy forwards.
_SAFE_WORKLOADS: Final = ("register", "txn", "append", "watch")
_ALLOWED_WORKLOADS: Final = (*_SAFE_WORKLOADS, "kubernetes")
_PAUSE_MS: Final = 200  # maximum pause of a client between two operations
_FINISH_SECONDS: Final = 30.0
_COMPARISONS: Final = 5  # hash comparisons before a mismatch is reported
_HASH: Final = "/etcdserverpb.Maintenance/HashKV"


def parse_endpoints(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of endpoints into URLs. The scheme defaults to ``http://``."""
    parts = [part.strip() for part in text.split(",") if part.strip()]
    return tuple(part if "://" in part else f"http://{part}" for part in parts)


def require_observable(plan: Plan) -> None:
    """Raise ``ValueError`` if the plan is not safe to run against an existing cluster."""
    if plan.faults not in ("all", "none"):
        raise ValueError(f"--faults {plan.faults}: faults cannot be injected into an external cluster")
    if plan.against or plan.mutation:
        raise ValueError("--endpoints cannot be combined with --against or --mutation")
    if plan.features:
        raise ValueError(
            "feature workloads cannot be combined with --endpoints: they may modify others' data"
        )
    if plan.main_workload in WORKLOADS and plan.main_workload not in _ALLOWED_WORKLOADS:
        raise ValueError(
            f"--workload {plan.main_workload}: "
            f"--endpoints supports only {', '.join(_ALLOWED_WORKLOADS)}, or a file"
        )


def run_observing(plans: Iterable[Plan], directory: Path) -> Generator[RunResult, None, None]:
    """Run the plans in order against ``plan.endpoints``, and save every run that is not valid."""
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "campaign.jsonl").open("wb") as lines:
        for plan in plans:
            outcome, record = trio.run(_observe, _without_faults(plan))
            if outcome.verdict != "valid":
                save_run(directory / f"seed-{plan.seed}", outcome, record)
            lines.write(msgspec.json.encode(outcome) + b"\n")
            lines.flush()
            yield outcome


def _without_faults(plan: Plan) -> Plan:
    return resolve_plan(
        msgspec.structs.replace(
            plan,
            workloads=with_main(plan.workloads, stream(plan.seed, "observe").choice(_SAFE_WORKLOADS)),
            pause_ms=plan.pause_ms or _PAUSE_MS,
            schedule=(),
            knobs={},
        )
    )


async def _observe(plan: Plan) -> tuple[RunResult, Record]:
    workload = workload_for(plan)
    began, used = time.monotonic_ns(), time.process_time()
    prefix = f"tercet/{secrets.token_hex(8)}/".encode()
    world = real_world("observer", write_log=lambda line: None)
    async with open_client(world, plan.endpoints) as client:
        await require_whole_api(client, plan.main_workload, prefix)
    async with open_client(world, plan.endpoints) as client, trio.open_nursery() as nursery:
        revision = (await client.get(prefix)).header.revision
        version = (await client.status()).version
        workload.recorder.header = msgspec.structs.replace(
            workload.recorder.header, closed=False, start_revision=revision
        )
        urls = [await _start_proxy(nursery, url, prefix) for url in plan.endpoints]
        try:
            stop = trio.Event()
            async with trio.open_nursery() as clients:
                for number in range(plan.clients):
                    setting = RealClientContext(lambda: tuple(urls), number, plan.clients, stop, began)
                    clients.start_soon(workload.client, setting)
                await trio.sleep(plan.seconds)
                stop.set()
                clients.cancel_scope.deadline = trio.current_time() + _FINISH_SECONDS
            violations = await _compare_hashes(client, plan.endpoints)
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + _FINISH_SECONDS):
                await _remove(client, prefix)
        nursery.cancel_scope.cancel()
    spent = (time.monotonic_ns() - began) / 1e9
    result = Result(
        seed=plan.seed, nodes=len(plan.endpoints), digest="", virtual_seconds=spent,
        cpu_seconds=time.process_time() - used, operations=workload.operations, events=0, faults_fired={},
        points={}, violations=violations, schedule=(), timeline=[], compactions=[],    )  # fmt: skip
    outcome, record = check_run(plan, workload, result)
    return msgspec.structs.replace(outcome, version=version), record


async def _remove(client: RpcClient, prefix: bytes) -> None:
    """Delete all keys with ``prefix``; one at a time if the server supports only Kubernetes' API subset."""
    end = prefix_end(prefix)
    try:
        await client.delete(prefix, range_end=end)
    except Rejected:
        for one in (await client.get(prefix, range_end=end)).kvs:
            unchanged = Compare.mod_revision(one.key, "=", one.mod_revision)
            await client.txn((unchanged,), (Delete(one.key),), (Get(one.key),))


async def _start_proxy(nursery: trio.Nursery, url: str, prefix: bytes) -> str:
    """Start a proxy for ``url`` that adds ``prefix`` to all keys, and return its URL."""
    front = MemberConfig(listen_client_urls=(f"http://{HOST}:0",))
    config = ProxyConfig(endpoints=(url,), namespace=prefix, front=front)
    world = real_world("proxy", write_log=lambda line: None)
    running = await nursery.start(partial(run_proxy, world, config))
    return f"http://{running.address}"


async def _compare_hashes(client: RpcClient, endpoints: tuple[str, ...]) -> list[Violation]:
    """Report members that have the same compaction revision but different hashes at one revision."""
    found: dict[str, tuple[int, int]] = {}
    for _ in range(_COMPARISONS):
        at = (await client.get(b"\0", limit=1)).header.revision
        found = {}
        for url in endpoints:
            async with open_client(client.world, (url,)) as member:
                try:
                    request = rpc.HashKVRequest(revision=at)
                    response = await member.call(_HASH, request, rpc.HashKVResponse.FromString)
                except TercetError:
                    continue  # the member lags, or permission is denied
                found[url] = response.compact_revision, response.hash
        compacted = {revision for revision, _ in found.values()}
        if len(compacted) != 1 or len(set(found.values())) == 1:
            return []
        await trio.sleep(1)
    hashes = ", ".join(f"{url} hash {value:08x}" for url, (_, value) in found.items())
    keys = await differing_keys({url: open_client(client.world, (url,)) for url in found}, at)
    return [Violation(Checker.DIVERGENCE, "convergence", f"data differ at revision {at}: {hashes}{keys}")]
