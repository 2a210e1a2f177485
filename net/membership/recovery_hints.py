"""Generate ready-to-run recovery steps for a member that cannot start or continue.

If other members hold the data, a member with a corrupt WAL or database is replaced. A single-member cluster
is restored from its database, which usually lags the WAL by at most a second. If the database is also
corrupt, it is restored from a snapshot or from the rows that are still readable.
"""

from __future__ import annotations

import errno
import posixpath
import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from tercet.core.backend_schema import load_members
from tercet.core.data_format import UnsupportedFormat
from tercet.core.data_paths import DataPaths
from tercet.core.errors import Corruption, InconsistentData
from tercet.core.members import MemberView
from tercet.core.mvcc.incremental import finish

from ..common.quorum_advice import LOST_QUORUM_ADVICE
from ..config.command_line import settings_of
from ..config.goflags.parser import FlagError
from ..config.member_config import MemberConfig
from ..storage.verification import verify_in_steps
from ..storage.wal import StorageFailed
from ..world import BackendView, Disk
from .bootstrap import AlreadyStarted

#: Builds a command line from a program name and its arguments.
Command = Callable[..., str]

_NOT_A_DIRECTORY: Final = "--data-dir={path} must be a directory, but a file is in the way."
_NEEDS_QUORUM: Final = f"These steps need a quorum of the other members; {LOST_QUORUM_ADVICE}."
_RECOVER_FIRST: Final = (
    "{name} has all the data but no quorum. Stop it, run 'tercetutl recover' on its data directory, and "
    "start it again. Then replace this member:"
)
_MAY_BE_ONLY_COPY: Final = (
    "Keep this data: if another member's disk was rolled back, it may be the only copy of acknowledged "
    "writes. To continue from it, and lose the others' later writes, stop all members, run 'tercetutl "
    "recover' on it, and move the others' data aside. Otherwise:"
)
_DISK_ADVICE: Final = {
    errno.ENOSPC: "There is no space left on the disk of {path}. Free some space and restart the member; no "
        "acknowledged write is lost.",
    errno.EDQUOT: "The user's disk quota for {path} is exceeded. Free some space and restart the member; no "
        "acknowledged write is lost.",
    errno.EROFS: "The file system of {path} is read-only. Remount it read-write (check it first after "
        "a disk error) and restart the member.",
    errno.EACCES: "This user cannot write to {path}. Run the member as the directory's owner, or change the "
        "owner.",
    errno.ENOTDIR: _NOT_A_DIRECTORY,
    errno.EEXIST: _NOT_A_DIRECTORY,
    errno.EIO: "The disk of {path} reported an I/O error. Check it before restarting the member.",
}  # fmt: skip


class _BackendSummary(NamedTuple):
    """A summary of the member's database."""

    revision: int
    members: tuple[MemberView, ...]
    intact: bool  # no row is damaged or missing


class _Launch(NamedTuple):
    """How the member was started."""

    command: Command
    arguments: Sequence[str]
    environment: Mapping[str, str]


def describe(problem: BaseException) -> str:
    """Return a readable description of an error, without a traceback."""
    if isinstance(problem, OSError) and problem.strerror:
        return f"{problem.filename}: {problem.strerror}" if problem.filename else problem.strerror
    return str(problem) or type(problem).__name__


def explain(problem: BaseException) -> str:
    """Return ``describe(problem)`` followed by the error's first note, for tools other than the server."""
    notes = getattr(problem, "__notes__", ())
    return "\n".join((describe(problem), *notes[:1]))


def recovery_steps(
    problem: BaseException,
    disk: Disk,
    config: MemberConfig,
    command: Command,
    arguments: Sequence[str],
    environment: Mapping[str, str] | None = None,
) -> str:
    """Return recovery steps for the error, or "" if there is nothing to add.

    Args:
        arguments: The member's command-line arguments.
        environment: The variables that the member read its settings from. None: it read none.
    """
    launch = _Launch(command, arguments, environment or {})
    notes = getattr(problem, "__notes__", ())
    if notes:  # the error carries its own advice
        return "\n".join(notes)
    if isinstance(problem, (OSError, StorageFailed)):
        return _DISK_ADVICE.get(problem.errno or 0, "").format(path=config.data_dir)
    if isinstance(problem, AlreadyStarted):
        return _missing_data_steps(problem, disk, config, launch)
    if isinstance(problem, InconsistentData):
        return f"{_MAY_BE_ONLY_COPY}\n{_corruption_steps(disk, config, launch)}"
    if isinstance(problem, Corruption):
        return _corruption_steps(disk, config, launch)
    return ""


def _corruption_steps(disk: Disk, config: MemberConfig, launch: _Launch) -> str:
    """Return the steps for corrupt data: replace the member if another voter has the data, or restore it."""
    summary = _inspect_backend(disk, config.paths.backend)
    members = summary.members if summary is not None else ()
    local = next((member for member in members if member.name == config.name), None)
    other_members = [member for member in members if member is not local]
    if config.peers and (_voters(other_members) if members else len(config.peers) > 1):
        paths = filter(None, (config.paths.member, config.wal_dir))
        moves = "".join(f"  {_move_aside(disk, path)}\n" for path in paths)
        steps = f"Move the data aside and start again, which replaces the member:\n{moves}"
        voter_names = [member.name for member in _voters(members)] if members else list(config.peers)
        # Of two voters, the remaining one cannot commit the removal of this member.
        if len(voter_names) == 2 and config.name in voter_names:
            voter_names.remove(config.name)
            return f"{_RECOVER_FIRST.format(name=voter_names[0])}\n{steps.rstrip()}"
        return f"{steps}{_NEEDS_QUORUM}"
    # The database does not list the members, so only the flags show that there are others.
    if not members and len(config.initial_cluster) > 1:
        return (
            "The other members have all the data. Remove this member and add it again (member remove, "
            f"member add), move {config.data_dir} aside, and start it with "
            "the initial-cluster that member add prints and with initial-cluster-state existing.\n"
            f"{_NEEDS_QUORUM}"
        )
    # The database lists no other voter from which this member could replicate, or not this member itself.
    if local is None or not _voters(other_members):
        start_command = launch.command("tercet", *launch.arguments)
        return _restore_steps(disk, config, summary, launch.command, start_command)
    return _replacement_steps(disk, config, local, other_members, launch)


def _voters(members: Sequence[MemberView]) -> list[MemberView]:
    return [member for member in members if not member.is_learner]


def _missing_data_steps(problem: AlreadyStarted, disk: Disk, config: MemberConfig, launch: _Launch) -> str:
    """Return the steps for a member that has started before but whose data is missing."""
    [local] = [member for member in problem.members if member.id == problem.own_id]
    other_members = [member for member in problem.members if member is not local]
    elsewhere = f"If the member's data is not in {config.data_dir}, point --data-dir to it."
    if not _voters(other_members):
        return elsewhere
    return f"{elsewhere} If it is lost:\n{_replacement_steps(disk, config, local, other_members, launch)}"


def _replacement_steps(
    disk: Disk, config: MemberConfig, local: MemberView, others: Sequence[MemberView], launch: _Launch
) -> str:
    """Return the steps to replace this member with one that replicates from the others."""
    voters = _voters(others)
    # Of two voters, the remaining one cannot commit the removal of this member.
    is_quorum_lost = len(voters) == 1 and not local.is_learner
    if is_quorum_lost:
        # The recovery removes all other members, including learners and this one.
        steps = _replace_commands(disk, config, local, voters, launch, remove=False)
        return f"{_RECOVER_FIRST.format(name=voters[0].name)}\n{steps}"
    steps = _replace_commands(disk, config, local, others, launch, remove=True)
    return f"The other members have all the data. Replace this member:\n{steps}\n{_NEEDS_QUORUM}"


def _inspect_backend(disk: Disk, path: str) -> _BackendSummary | None:
    """Scan the whole database. Return None if it is missing or its membership is unreadable."""
    if not disk.exists(path):
        return None
    try:
        backend = disk.open_backend(path)
    except (OSError, Corruption):
        return None
    view = None
    try:
        view = backend.view()
        meta, members = load_members(view)
    except (OSError, Corruption, UnsupportedFormat):
        return None
    else:
        return _BackendSummary(meta.revision, members.all(), _is_intact(view)) if meta is not None else None
    finally:
        if view is not None:
            view.close()
        backend.close()


def _is_intact(view: BackendView) -> bool:
    try:
        finish(verify_in_steps(view))
    except (OSError, Corruption):
        return False
    return True


def _restore_steps(
    disk: Disk, config: MemberConfig, summary: _BackendSummary | None, command: Command, start_command: str
) -> str:
    """Return the steps to restore a single-member cluster from its database or a snapshot."""
    member_dir = config.paths.member
    restored_dir = _unused_path(disk, posixpath.join(config.data_dir, "restored"))
    name = config.name
    urls = config.own_peer_urls
    source = "SNAPSHOT" if summary is None else config.paths.backend
    restore_args = [
        "snapshot", "restore", source, "--data-dir", restored_dir, "--name", name,
        "--initial-cluster", ",".join(f"{name}={url}" for url in urls),
        "--initial-advertise-peer-urls", ",".join(urls),
        "--initial-cluster-token", config.initial_cluster_token,
    ]  # fmt: skip
    moves = [_move_aside(disk, member_dir), _move(DataPaths(restored_dir).member, member_dir)]
    if config.wal_dir:
        wal_dir = posixpath.normpath(config.wal_dir)  # without a trailing slash
        restored_wal_dir = _unused_path(disk, f"{wal_dir}.restored")
        restore_args += ["--wal-dir", restored_wal_dir]
        moves += [_move_aside(disk, config.wal_dir), _move(restored_wal_dir, wal_dir)]
    if summary is None:
        explanation = "Neither the WAL nor the database is readable. Restore the newest snapshot:"
    elif summary.intact:
        explanation = (
            f"The database is intact up to revision {summary.revision}; only the last writes before the "
            "failure may be missing. Restore from it:"
        )
    else:
        restore_args.append("--skip-hash-check")
        explanation = (
            f"The database is also corrupt. If you have a snapshot, use it instead of {source}. Otherwise "
            "these commands salvage the readable data and list the affected keys:"
        )
    return "\n  ".join((explanation, command("tercetutl", *restore_args), *moves, start_command))


def _replace_commands(
    disk: Disk,
    config: MemberConfig,
    local: MemberView,
    others: Sequence[MemberView],
    launch: _Launch,
    *,
    remove: bool,
) -> str:
    """Return the commands that replace a member with a new one. Without ``remove``, they only add it."""
    ctl = _ctl_command(config, _voters(others))
    start_command, notes = _rejoin(launch, _initial_cluster_text(config.name, local, others))
    notes.append("If authentication is enabled, add --user root to the tercetctl commands.")

    steps = []
    if remove:
        steps.append(launch.command(*ctl, "member", "remove", f"{local.id:x}"))
    add_flags = [f"--peer-urls={','.join(local.peer_urls)}"]
    if local.is_learner:
        add_flags.append("--learner")
    steps.append(launch.command(*ctl, "member", "add", config.name, *add_flags))
    for path in (config.paths.member, config.wal_dir):
        if path and disk.exists(path):
            steps.append(_move_aside(disk, path))
    steps.append(start_command)
    return "\n".join([f"  {step}" for step in steps] + notes)


def _ctl_command(config: MemberConfig, voters: Sequence[MemberView]) -> list[str]:
    """Return the start of a ``tercetctl`` command line that reaches these voters."""
    client_urls = [voter.endpoints[0] for voter in voters if voter.endpoints]
    endpoints = ",".join(client_urls) or "CLIENT-URLS-OF-THE-OTHERS"  # they were never published
    command = ["tercetctl", "--endpoints", endpoints]
    if any(url.startswith(("https:", "unixs:")) for url in client_urls):
        command += _tls_flags(config)
    return command


def _initial_cluster_text(local_name: str, local: MemberView, others: Sequence[MemberView]) -> str:
    """Return the value of ``--initial-cluster`` for the member that replaces ``local``."""
    # A member that has never started has no name.
    urls_by_name = [(member.name or f"{member.id:x}", member.peer_urls) for member in others]
    urls_by_name.append((local_name, local.peer_urls))
    return ",".join(f"{name}={url}" for name, urls in urls_by_name for url in urls)


def _tls_flags(config: MemberConfig) -> list[str]:
    """Return the flags with which ``tercetctl`` reaches members that are configured like this one."""
    tls = config.client_tls
    if tls.from_secret:  # ``tercetctl`` reads it from the same variable
        return []
    flags = ["--insecure-skip-tls-verify"] if tls.auto and not tls.trusted_ca_file else []
    if tls.trusted_ca_file:
        flags += ["--cacert", tls.trusted_ca_file]
    if tls.wants_client_certificates:
        flags += [
            "--cert",
            tls.client_cert_file or tls.cert_file,
            "--key",
            tls.client_key_file or tls.key_file,
        ]
    return flags


def _rejoin(launch: _Launch, cluster: str) -> tuple[str, list[str]]:
    """Return the command that starts the member in the existing ``cluster``, and notes about it.

    The command has every setting as a flag, because appended flags would be ignored next to a configuration
    file, and would conflict with a variable or with discovery.
    """
    try:
        settings, config_file, variables = settings_of(launch.arguments, launch.environment)
    except FlagError as problem:  # the file has changed since the start
        return launch.command("tercet", *launch.arguments), [f"Correct the configuration first: {problem}"]
    changes = {"initial-cluster": cluster, "initial-cluster-state": "existing"}
    obsolete = [name for name in settings if name.startswith(("discovery", "force-new-cluster"))]
    flags = [f"--{name}={text}" for name, text in (settings | changes).items() if name not in obsolete]
    start = launch.command("tercet", *flags)
    if variables:
        start = f"env {' '.join(f'-u {name}' for name in variables)} {start}"
    if not (config_file or variables):
        return start, []
    edits = [f"set {name} to {text}" for name, text in changes.items()]
    edits += [f"remove {name}" for name in obsolete]
    return start, [
        f"If a service manager starts the member, edit {config_file or 'its ETCD_* variables'} instead of "
        f"running the last command: {'; '.join(edits)}."
    ]


def _move(old: str, new: str) -> str:
    return shlex.join(["mv", old, new])


def _move_aside(disk: Disk, path: str) -> str:
    """Return a command that moves a path aside. Suggested commands never delete data."""
    return _move(path, _unused_path(disk, f"{posixpath.normpath(path)}.damaged"))


def _unused_path(disk: Disk, path: str) -> str:
    """Return the path, with a numeric suffix if it already exists."""
    candidates = (path, *(f"{path}{number}" for number in range(2, 1000)))
    return next(candidate for candidate in candidates if not disk.exists(candidate))
