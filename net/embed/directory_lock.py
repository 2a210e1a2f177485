"""Make the processes of one application take turns at a data directory, as in a graceful reload."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Final

from ..config.member_config import MemberConfig
from ..real.bind_errors import LockedByThisProcess
from ..storage.wal import DirectoryLocked, failure
from ..world import World

_POLL_SECONDS: Final = 0.25


async def wait_for_directory(world: World, config: MemberConfig, resources: ExitStack) -> None:
    """Wait until no other process uses the data directory, and lock it until ``resources`` is closed.

    The WAL's lock is not enough: a member binds its ports before it takes that lock, and closes them after.

    Raises:
        DirectoryLocked: This process uses the directory, so it might wait for itself.
        StorageFailed: The lock cannot be created.
    """
    disk = world.disk
    wal_lock = config.paths.wal_lock
    has_waited = False
    while True:
        try:
            if not disk.exists(config.data_dir):
                disk.make_dirs(config.data_dir)
            with ExitStack() as attempt:
                attempt.callback(disk.lock(config.paths.process_lock).release)
                if disk.exists(wal_lock):  # a standalone member or a tool takes only this one
                    disk.lock(wal_lock).release()
                resources.push(attempt.pop_all())
            break
        except LockedByThisProcess:
            raise DirectoryLocked(f"the data directory {config.data_dir} is in use by this process") from None
        except BlockingIOError as problem:
            world.probe.log(
                "warn", "waiting for another process to release the data directory",
                data_dir=config.data_dir, hint=" ".join(getattr(problem, "__notes__", ())),
            )  # fmt: skip
        except OSError as problem:
            raise failure("open", config.data_dir, problem) from problem
        await world.clock.sleep(_POLL_SECONDS)
        has_waited = True
    if has_waited:  # a process that is exiting may lose its locks before its ports
        await world.clock.sleep(_POLL_SECONDS)
