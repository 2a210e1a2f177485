"""What to do about a member that cannot go on: steps that work in its situation, to be copied as they stand.

A damaged log or database is no loss where other members have everything: then this one is replaced. A member
alone goes on from its database, which lags a tenth of a second behind the log at most; and where the
database is damaged, too, from a snapshot, or from what can still be read.
"""

from __future__ import annotations

import errno
import posixpath
import shlex
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from tercet.core.backend_schema import load_members
from tercet.core.data_format import UnsupportedFormat
from tercet.core.errors import Corruption
from tercet.core.members import MemberView

from ..config import MemberConfig
from ..storage.wal import StorageFailed
from ..world import BackendView, Disk
from .bootstrap import AlreadyStarted

__all__ = ["Command", "describe", "explain", "way_out"]

#: Makes a command line out of a program's name and its arguments.
Command = Callable[..., str]

_NO_FOLDER: Final = (
    "--data-dir={place} must name a folder, or one that can be made: there is a file in its place."
)
_DISK: Final = {
    errno.ENOSPC: "There is no space left on the disk of {place}. Free some, and start the member again: "
    "nothing "
    "that was acknowledged is lost.",
    errno.EDQUOT: "This user's quota on the disk of {place} is used up. Free some of it, and start the "
    "member "
    "again: nothing that was acknowledged is lost.",
    errno.EROFS: "The disk of {place} can only be read. Mount it for writing (after an error of the disk: "
    "check it "
    "first), and start the member again.",
    errno.EACCES: "This user may not write {place}. Start the member as the user to whom it belongs, or "
    "give it "
    "to this one.",
    errno.ENOTDIR: _NO_FOLDER,
    errno.EEXIST: _NO_FOLDER,
    errno.EIO: "The disk of {place} fails. Check it before the member is started on it again.",
}  # fmt: skip


class _State(NamedTuple):
    """What the database beside a log says."""

    revision: int
    members: tuple[MemberView, ...]
    whole: bool  # every row is what was written


def describe(problem: BaseException) -> str:
    """What is wrong, for a person; never a traceback."""
    if isinstance(problem, OSError) and problem.strerror:
        return f"{problem.filename}: {problem.strerror}" if problem.filename else problem.strerror
    return str(problem) or type(problem).__name__


def explain(problem: BaseException) -> str:
    """The same for programs that are no members, with what the error itself says about what to do."""
    return "\n".join((describe(problem), *getattr(problem, "__notes__", ())[:1]))


def way_out(
    problem: BaseException, disk: Disk, config: MemberConfig, command: Command, arguments: Sequence[str]
) -> str:
    """Steps for whoever reads the error; "": the error says it all.

    Args:
        arguments: what the member was started with.
    """
    if notes := getattr(problem, "__notes__", ()):  # who raised it knew what to do
        return "\n".join(notes)
    if isinstance(problem, (OSError, StorageFailed)):
        return _DISK.get(problem.errno or 0, "").format(place=config.data_dir)
    if isinstance(problem, AlreadyStarted):
        return _without_data(problem, disk, config, command, arguments)
    if not isinstance(problem, Corruption):
        return ""
    state = _look_at(disk, posixpath.join(config.data_dir, "member", "backend"))
    members = state.members if state is not None else ()
    own = next((one for one in members if one.name == config.name), None)
    others = [one for one in members if one is not own and not one.is_learner]
    if not members and len(config.initial_cluster) > 1:
        return (
            "The other members hold everything. Remove this one from the cluster and add it again (member "
            "remove, "
            f"member add), move {config.data_dir} away, and start it with --initial-cluster-state=existing."
        )
    start = command("tercet", *arguments)
    if own is None or not others:
        return _alone(disk, config, state, command, start)
    return _in_its_place(disk, config, own, others, command, arguments)


def _without_data(
    problem: AlreadyStarted, disk: Disk, config: MemberConfig, command: Command, arguments: Sequence[str]
) -> str:
    """It has started before, and there is nothing of it where it should be."""
    [own] = [one for one in problem.members if one.id == problem.own_id]
    others = [one for one in problem.members if one is not own and not one.is_learner]
    elsewhere = f"If its data is not in {config.data_dir} but elsewhere, name that place."
    if not others:
        return elsewhere
    return f"{elsewhere} If it is lost:\n{_in_its_place(disk, config, own, others, command, arguments)}"


def _in_its_place(
    disk: Disk, config: MemberConfig, own: MemberView, others: Sequence[MemberView], command: Command,
    arguments: Sequence[str],
) -> str:  # fmt: skip
    """How another member takes this one's place, with what the others hold."""
    alone = len(others) < (len(others) + 1) // 2 + 1  # the other one, without this member
    steps = _replace(disk, config, own, others, command, arguments, remove=not alone)
    if alone:
        return (
            f"{others[0].name} holds everything, but cannot decide alone. Start it once with "
            f"--force-new-cluster, then put a new member in this one's place:\n{steps}"
        )
    return f"The other members hold everything. Put a new one in this one's place:\n{steps}"


def _look_at(disk: Disk, path: str) -> _State | None:
    """Read all of a database; None: there is none, or it does not even say who the members are."""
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
        return _State(meta.revision, members.all(), _is_whole(view)) if meta is not None else None
    finally:
        if view is not None:
            view.close()
        backend.close()


def _is_whole(rows: BackendView) -> bool:
    try:
        for bucket in rows.buckets():
            for _ in rows.scan(bucket):
                pass
    except (OSError, Corruption):
        return False
    return True


def _alone(disk: Disk, config: MemberConfig, state: _State | None, command: Command, start: str) -> str:
    """One member without others: from its database, as far as that can be believed."""
    member = posixpath.join(config.data_dir, "member")
    fresh = _unused(disk, posixpath.join(config.data_dir, "restored"))
    name, urls = config.name, config.own_peer_urls
    source = "SNAPSHOT" if state is None else posixpath.join(member, "backend")
    words = [
        "snapshot", "restore", source, "--data-dir", fresh, "--name", name,
        "--initial-cluster", ",".join(f"{name}={url}" for url in urls),
        "--initial-advertise-peer-urls", ",".join(urls),
        "--initial-cluster-token", config.initial_cluster_token,
    ]  # fmt: skip
    moves = [_away(disk, member), _move(f"{fresh}/member", member)]
    if config.wal_dir:
        log = _unused(disk, f"{config.wal_dir}.restored")
        words += ["--wal-dir", log]
        moves += [_away(disk, config.wal_dir), _move(log, config.wal_dir)]
    if state is None:
        why = "Neither log nor database can be read. Go on from the newest snapshot:"
    elif state.whole:
        why = (
            f"The database is whole, up to revision {state.revision}; only what was written in the last "
            "moments before the end may be missing in it. Go on from it:"
        )
    else:
        words.append("--skip-hash-check")
        why = (
            "The database is damaged, too. If there is a snapshot, go on from that: put its name in the "
            f"place of {source}. If there is none, this takes what can be read, and names the keys in doubt:"
        )
    return "\n  ".join((why, command("tercetutl", *words), *moves, start))


def _replace(
    disk: Disk, config: MemberConfig, own: MemberView, others: Sequence[MemberView], command: Command,
    arguments: Sequence[str], *, remove: bool,
) -> str:  # fmt: skip
    """The commands that put a new member in the place of one, beside the others."""
    known = [url for other in others for url in other.client_urls[:1]]
    endpoints = ",".join(known) or "CLIENT-URLS-OF-THE-OTHERS"  # it stopped before they had told theirs
    ctl = ("tercetctl", "--endpoints", endpoints, "member")
    cluster = ",".join(f"{one.name}={url}" for one in (*others, own) for url in one.peer_urls)
    member = posixpath.join(config.data_dir, "member")
    steps = [
        command(*ctl, "remove", f"{own.id:x}"),
        command(*ctl, "add", config.name, f"--peer-urls={','.join(own.peer_urls)}"),
        *(_away(disk, path) for path in (member, config.wal_dir) if path and disk.exists(path)),
        command("tercet", *arguments, "--initial-cluster", cluster, "--initial-cluster-state", "existing"),
    ]
    return "  " + "\n  ".join(steps if remove else steps[1:])


def _move(old: str, new: str) -> str:
    return shlex.join(["mv", old, new])


def _away(disk: Disk, path: str) -> str:
    """Nothing is deleted: who copies commands from an error should lose nothing by it."""
    return _move(path, _unused(disk, f"{path}.damaged"))


def _unused(disk: Disk, path: str) -> str:
    """The path, with a number when there is something already."""
    candidates = (path, *(f"{path}{number}" for number in range(2, 1000)))
    return next(one for one in candidates if not disk.exists(one))
