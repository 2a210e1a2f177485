"""The production ``World`` for members, with logging and process metrics."""

from __future__ import annotations

import errno
import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import google_crc32c
from google.protobuf.internal import api_implementation
from prometheus_client import ProcessCollector

from ..common import portable
from ..common.optional_libraries import require_recent
from ..common.response_memory import ResponseMemory
from ..common.safeguards import Safeguard
from ..common.user_errors import exc_info_of
from ..config.member_config import MemberConfig
from ..telemetry.log import LEVELS, LineWithException
from ..telemetry.metrics import Metrics
from ..telemetry.runtime_metrics import runtime_samples
from ..world import Probe, World
from .cgroup import has_free_memory
from .disk import working_directory
from .log_file import RealLogFile
from .own_user import admit_only_own_user
from .probe import Failpoint
from .user_code import WALL_FACTOR, ThreadedUserCode
from .watchdog import Watchdog
from .world import real_world

LOGGER = logging.getLogger("tercet.member")
_BLOCKED_SECONDS_MIN = 2.0  # Fixed: time on this host's CPU.
_EMBEDDED_DESCRIPTORS = 256  # the share under a low limit, half of which would not suffice


def member_world(
    config: MemberConfig,
    environment: Mapping[str, str] | None = None,
    *,
    owns_process: bool = False,
    failpoint: Failpoint | None = None,
) -> World:
    """Create a member's world from its configuration. ``environment`` defaults to the process's.

    Args:
        owns_process: Whether the member may use all descriptors, freeze the heap, and end the process if a
            state machine call blocks the interpreter. If not, its default log output is ``logging``.
        failpoint: See ``real_world``.

    Raises:
        OSError: A log output file cannot be opened, or tracing is enabled without its packages.
        UnsupportedPlatform: This is Windows.
    """
    portable.require_unix()
    uses_logging = not owns_process and set(config.log_outputs) <= {"default"}
    world = real_world(
        config.name,
        log_level=config.log_level,
        log_format="json" if uses_logging else config.log_format,
        durable=not config.unsafe_no_fsync,
        log_outputs=partial(_pass_to_logging, config.name) if uses_logging else config.log_outputs,
        log_rotation=config.log_rotation,
        environment=environment,
        reuse_port=config.socket_reuse_port,
        local_address=config.local_address,
        directory=working_directory(),  # a state machine or an embedding program may change it
        failpoint=failpoint,
    )
    if not owns_process:  # the member's clients must not take all of the program's descriptors
        share = max(world.descriptors // 2, min(world.descriptors, _EMBEDDED_DESCRIPTORS))
        world = replace(world, owns_process=False, descriptors=share)
    directory = Path(working_directory() or "")
    world = replace(
        world, open_log=lambda _, path: RealLogFile(str(directory / path), config.audit_log_rotation)
    )
    world = replace(world, admit_only_own_user=partial(admit_only_own_user, world.probe))

    def may_allocate(size: int) -> bool:
        return not Safeguard.RESPONSE_MEMORY.is_enabled(world.environment) or has_free_memory(size)

    world = replace(world, response_memory=ResponseMemory(may_allocate))
    if config.enable_distributed_tracing:
        world = _with_spans(world, config, owns_process=owns_process)
    if config.machines:
        user_code = _user_code_runner(config, directory, owns_process=owns_process)
        world = replace(world, user_code=user_code)
    metrics = getattr(world.probe, "metrics", None)
    if isinstance(metrics, Metrics):
        ProcessCollector(registry=metrics.registry)
        metrics.add_source(runtime_samples)
    if config.unsafe_no_fsync:
        world.probe.log("warn", "WAL fsync is disabled (--unsafe-no-fsync): a power cut may lose data")
    _warn_about_pure_python(world.probe)
    return world


def _warn_about_pure_python(probe: Probe) -> None:
    """Warn if protobuf or CRC-32C lacks a binary wheel for this interpreter, and so runs in Python."""
    implementations = {"protobuf": api_implementation.Type(), "google-crc32c": google_crc32c.implementation}
    for package, implementation in implementations.items():
        if implementation == "python":
            probe.log(
                "warn",
                f"{package} runs in pure Python, so requests can take ten times the CPU time",
                hint="use a Python version for which the package has a binary wheel",
            )


def _pass_to_logging(name: str, lines: str) -> None:
    """Log the JSON lines of member ``name``. A handler may block, so the thread of ``LogQueue`` calls it."""
    exc_info = exc_info_of(lines.exception) if isinstance(lines, LineWithException) else None
    for line in lines.split("\n")[:-1]:
        fields = json.loads(line)
        level = logging.DEBUG + 10 * LEVELS.get(fields.pop("level"), LEVELS["error"])
        # An error tracker groups records by their template, so each message needs its own.
        template = "%s: " + fields.pop("msg").replace("%", "%%") + "%s"
        shown = {key: value for key, value in fields.items() if key not in ("ts", "caller")}
        if exc_info is not None and "error" in shown:
            shown["error"] = shown["error"].rpartition("\n")[2]  # the handler formats the traceback
        details = "".join(f" {key}={value!r}" for key, value in shown.items())
        with suppress(Exception):  # a broken handler must not end the thread
            LOGGER.log(
                level, template, name, details, exc_info=exc_info, extra={"member": name, "fields": fields}
            )


def _user_code_runner(config: MemberConfig, directory: Path, *, owns_process: bool) -> ThreadedUserCode:
    """Return the runner of state machine calls. A relative data directory is resolved in ``directory``."""
    blocked_seconds_max = max(_BLOCKED_SECONDS_MIN, WALL_FACTOR * config.machine_call_timeout)
    watchdog = Watchdog(blocked_seconds_max, exits=owns_process)
    return ThreadedUserCode(directory / config.paths.member, watchdog)


def _with_spans(world: World, config: MemberConfig, *, owns_process: bool) -> World:
    """Return the world with an exporter of spans. Raises ``OSError`` without OpenTelemetry."""
    try:
        require_recent("opentelemetry-sdk", "opentelemetry-exporter-otlp-proto-grpc")
        from . import spans  # lazy: an optional extra
    except ImportError as problem:
        text = f"--enable-distributed-tracing needs OpenTelemetry ({problem}): install 'tercet[tracing]'"
        raise OSError(errno.ENOENT, text) from None
    if owns_process:  # an embedding program configures ``logging`` itself
        spans.redirect_sdk_log(world.probe)
    return replace(world, open_spans=partial(spans.OtlpSpans, config))
