"""``tercetutl recover``: make the survivor of a cluster that has lost its quorum the only member."""

from __future__ import annotations

import os
from contextlib import ExitStack

from tercet.net.config.member_config import MemberConfig
from tercet.net.connections.dial import Dialer
from tercet.net.membership.recovery_hints import describe
from tercet.net.membership.survivors import RecoveryRejected, open_survivors
from tercet.net.storage.wal import DirectoryLocked, StorageFailed
from tercet.net.tls.context import peer_client_tls
from tercet.net.tls.settings import ClientTls, TlsSettings
from tercet.net.world import World

from ..connect import world
from ..context import Context
from ..errors import ERROR, Failure
from ..output import write
from ..tls import check_tls, read_secret


def recover(context: Context) -> None:
    """Run ``recover`` on the data directories of stopped members."""
    context.require(bool(context.arguments), "recover requires the data directory of a stopped member")
    wal_dir = context.text("wal-dir")
    context.require(not wal_dir or len(context.arguments) == 1, "--wal-dir requires a single data directory")
    directories = {os.path.realpath(path): path for path in context.arguments}  # each one only once
    configs = [MemberConfig(data_dir=path, wal_dir=wal_dir) for path in directories.values()]
    tls = ClientTls(
        ca_file=context.text("cacert"),
        cert_file=context.text("cert"),
        key_file=context.text("key"),
        insecure_skip_verify=context.flag("insecure-skip-tls-verify"),
    )
    if tls == ClientTls() and (secret := read_secret(context.environment)):
        _, peer_port = secret.member_tls(TlsSettings(), TlsSettings(), hosts=())
        tls = peer_client_tls(peer_port)
    check_tls(tls)
    context.run(_recover, context, configs, tls)


async def _recover(context: Context, configs: list[MemberConfig], tls: ClientTls) -> None:
    """Compare the survivors, print what may be lost, and make the newest the only member.

    With ``--dry-run``, stop before the last step. Expected errors become a ``Failure`` with the next step.
    """
    real_world = world()
    try:
        for config in configs:
            _check_paths(real_world, config)
        with ExitStack() as resources:
            survey = await open_survivors(real_world, configs, resources)
            newest = survey.newest
            if not newest.report.members:
                raise RecoveryRejected("the data lists no members; start the member with --force-new-cluster")
            if not context.flag("skip-peer-check"):
                await survey.ask_peers(real_world, Dialer(real_world, tls), configs[0].request_timeout)
            _write_lines(survey.table())
            survey.check()
            _write_lines(survey.consequences())
            if context.flag("dry-run"):
                write("This was a dry run. Repeat it without --dry-run to remove the other members.\n")
                return
            await survey.recover(real_world)
    except DirectoryLocked as error:
        raise Failure(ERROR, f"{error}: stop the member first") from None
    except (OSError, StorageFailed) as error:
        raise Failure(ERROR, f"{describe(error)}. Correct this and repeat the command") from None
    except RecoveryRejected as error:
        raise Failure(ERROR, str(error)) from None
    name = survey.name_of(newest.report.member_id)
    next_step = "add new members"
    if newest.report.peers:
        next_step = "then move the data of the other nodes aside and restart them"
    write(
        f"Recovered: {name} is now the only member. Start it on {newest.data_dir} with its usual settings, "
        f"and {next_step}. Never start the other members on their old data.\n"
    )


def _check_paths(real_world: World, config: MemberConfig) -> None:
    """Reject a mistyped path or a missing ``--wal-dir``.

    The survey would skip such a directory, and recover another one although its data may be older.
    """
    data_dir = config.data_dir
    if_lost = "pass only the directories of other members, or restore a snapshot if none has data"
    if not real_world.disk.exists(data_dir):
        raise RecoveryRejected(f"{data_dir} does not exist. Correct the path. If the data is lost, {if_lost}")
    directory = config.directory(real_world)
    if directory.has_backend() and not directory.has_log():
        raise RecoveryRejected(
            f"there is no WAL in {config.paths.wal}: specify its directory with --wal-dir, for one data "
            f"directory at a time. If the WAL is lost, {if_lost}"
        )


def _write_lines(lines: list[str]) -> None:
    write("".join(f"{line}\n" for line in lines))
