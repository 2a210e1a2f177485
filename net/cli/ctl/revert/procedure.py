"""The steps of ``revert``: read the target, show the preview, write after confirmation, and report."""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import ClusterRestored, Compacted, WatchCancelled
from tercet.net.client.rpc.values import GetResult
from tercet.net.common.tasks import in_background
from tercet.net.config.goflags.go_format import quoted

from ..calls import cause_of, error_text, with_advice
from ..errors import ERROR, INCOMPLETE, Failure
from ..settings import SEND_BYTES_MAX
from .plan import Group, Plan
from .reader import Reader
from .tracker import Tracker
from .writer import Writer

_ACTIONS: Final = {Group.CREATE: "create", Group.UPDATE: "update", Group.DELETE: "delete"}
#: Why the keys of a group are left as they are, for the line of one key and for the summary.
_REASONS: Final = {
    Group.CHANGED: ("changed after revision {baseline}", "changed after revision {baseline}"),
    Group.LEASED: ("belongs to lease {lease:016x}", "with a lease"),
    Group.TOO_LARGE: ("too large", "too large for --max-request-bytes of the client or the server"),
}


class Options(NamedTuple):
    """What to restore.

    Attributes:
        prefix: The keys; b"": all.
        revision: The revision of the target, >= 1.
        snapshot: The name of the file whose keys the plan already has as its target; "": read the cluster.
        baseline: See the package; 0: the revision of the preview.
        send_limit: The maximum size of a request in bytes.
    """

    prefix: bytes
    revision: int
    snapshot: str = ""
    baseline: int = 0
    send_limit: int = SEND_BYTES_MAX


class Operator(Protocol):
    """The user interface."""

    def show(self, line: str) -> None:
        """Print a line of the preview or the result."""

    def progress(self, line: str) -> None:
        """Print a line about the progress, or drop it."""

    async def confirm(self) -> None:
        """Return if the changes of the preview may be made. Otherwise raise ``Failure``."""


async def run_revert(client: RpcClient, plan: Plan, options: Options, operator: Operator) -> None:
    """Restore a prefix. Return only if it equals the target at the revision that the last line names.

    Raises:
        Failure: With the status ``INCOMPLETE`` if the command has finished but has left some keys. The text
            of any other failure states whether keys were written.
        sqlite3.Error: The plan cannot be stored.
    """
    await _Procedure(client, plan, options, operator).run()


class _Procedure:
    def __init__(self, client: RpcClient, plan: Plan, options: Options, operator: Operator) -> None:
        """Prepare one run. The writer is created only after the confirmation."""
        self._client = client
        self._plan = plan
        self._options = options
        self._operator = operator
        self._reader = Reader(client, options.prefix)
        self._baseline = options.baseline
        self._planned_key_count = 0  # the keys to write, as of the preview
        self._writer: Writer | None = None
        self._prefix_text = (
            f"the prefix {quoted(options.prefix)}" if options.prefix else "the whole key space"
        )
        self._target_text = f"revision {options.revision}"
        if options.snapshot:
            self._target_text += f" of {options.snapshot}"

    async def run(self) -> None:
        try:
            await self._run()
        except TercetError as error:
            raise self._failure(error) from None

    async def _run(self) -> None:
        """Read the target and the current keys. If they differ, show the preview, confirm and write."""
        await self._check_revisions()
        if not self._options.snapshot:
            await self._load_target()
        preview_revision = await self._reader.revision()
        self._baseline = self._baseline or preview_revision
        await self._load_preview(preview_revision)
        tracker = Tracker(
            self._client, self._reader, self._plan, baseline=self._baseline, preview_revision=preview_revision
        )
        async with in_background(tracker.run):
            if self._baseline < preview_revision:
                await tracker.catch_up()  # only the watch knows the keys that were deleted in between
            self._planned_key_count = self._plan.count(*_ACTIONS)
            if self._planned_key_count:
                self._show_preview()
                await self._operator.confirm()
                await self._write(tracker)
        self._show_result(tracker.revision)

    # Reading.

    async def _check_revisions(self) -> None:
        """Raise ``Failure`` if the cluster cannot serve one of the revisions that the flags name."""
        # This read has no retries, so that a wrong endpoint fails as quickly as in other commands.
        first_read = await self._client.get(self._reader.start, count_only=True)
        if self._baseline:
            await self._check_revision(self._baseline, first_read.header.revision, "--keep-changes-after")
        if not self._options.snapshot:
            await self._check_revision(self._options.revision, first_read.header.revision, "--to-revision")

    async def _check_revision(self, revision: int, current: int, flag: str) -> None:
        """Raise ``Failure`` if the ``revision`` of ``flag`` is in the future or has been compacted."""
        if revision > current:
            raise Failure(
                ERROR, f"{flag} {revision} is a future revision: the cluster is at revision {current}"
            )
        if await self._reader.is_compacted(revision):
            advice = "Choose that or a later one"
            if flag == "--to-revision":
                advice += ", or take the keys from a backup with --from-snapshot"
            raise Failure(
                ERROR,
                f"{flag} {revision} has been compacted; the oldest available revision is "
                f"{await self._reader.oldest_revision()}. {advice}",
            )

    async def _load_target(self) -> None:
        def on_page(page: GetResult) -> None:
            self._operator.progress(f"Reading {self._target_text}: {_keys_text(page.count)} to go")
            for entry in page.kvs:
                self._plan.set_target(entry.key, entry.value, entry.lease)

        await self._reader.scan(self._options.revision, on_page)

    async def _load_preview(self, revision: int) -> None:
        def on_page(page: GetResult) -> None:
            self._operator.progress(f"Comparing with revision {revision}: {_keys_text(page.count)} to go")
            self._plan.add_preview(page.kvs, self._baseline)

        await self._reader.scan(revision, on_page)

    # Writing.

    async def _write(self, tracker: Tracker) -> None:
        writer = Writer(self._client, self._reader, self._plan, tracker, self._options.send_limit)
        self._writer = writer
        total = _keys_text(self._planned_key_count)
        await writer.run(lambda: self._operator.progress(f"Writing: {writer.written} of {total}"))

    # Messages.

    def _show_preview(self) -> None:
        """Print each key with its planned action, and then the totals."""
        show = self._operator.show
        for group, action in _ACTIONS.items():
            for key, _ in self._plan.keys(group):
                show(f"{action} {quoted(key)}")
        self._list_left_keys()
        target_size = _keys_text(self._plan.target_count())
        show(f"Reverting {self._prefix_text} to {self._target_text} ({target_size}) will:")
        if count := self._plan.count(Group.CREATE):
            show(f"  create {_keys_text(count)}")
        if count := self._plan.count(Group.UPDATE):
            show(f"  update {_keys_text(count)}")
        if count := self._plan.count(Group.DELETE):
            show(f"  DELETE {_keys_text(count)} that did not exist at {self._target_text}")
        for summary in self._left_summaries():
            show(f"  leave {summary}")
        show(f"To apply or resume this preview in another run, pass --keep-changes-after {self._baseline}.")

    def _list_left_keys(self) -> None:
        for group, (reason, _) in _REASONS.items():
            for key, lease in self._plan.keys(group):
                details = reason.format(baseline=self._baseline, lease=lease)
                self._operator.show(f"leave {quoted(key)}: {details}")

    def _left_summaries(self) -> list[str]:
        return [
            f"{_keys_text(count)} {reason.format(baseline=self._baseline)}"
            for group, (_, reason) in _REASONS.items()
            if (count := self._plan.count(group))
        ]

    def _show_result(self, revision: int) -> None:
        """Print what was written and left as of ``revision``. Raise ``Failure`` if any key was left."""
        show = self._operator.show
        self._list_left_keys()
        self._list_uncertain_keys()
        problems = self._left_summaries()
        if count := self._plan.count(Group.UNCERTAIN):
            problems.append(f"{_keys_text(count)} to check")
        if self._writer is None:
            show("There is nothing to write.")
        else:
            show(f"Wrote {self._written_text()}.")
        if not problems:
            show(f"At revision {revision}, {self._prefix_text} equals {self._target_text}.")
            return
        raise Failure(
            INCOMPLETE,
            f"at revision {revision}, {self._prefix_text} equals {self._target_text} "
            f"except for {', '.join(problems)}",
        )

    def _list_uncertain_keys(self) -> None:
        for key, _ in self._plan.keys(Group.UNCERTAIN):
            self._operator.show(
                f"check {quoted(key)}: may have been restored after another client deleted it"
            )

    def _written_text(self) -> str:
        """Return the number of written keys as text, which is a range if some outcomes are unknown."""
        assert self._writer is not None
        at_least = self._writer.written
        at_most = min(at_least + self._writer.in_doubt, self._planned_key_count)
        if at_least == at_most:
            return _keys_text(at_least)
        return f"between {at_least} and {_keys_text(at_most)}"

    def _failure(self, error: TercetError) -> Failure:
        """Return the failure to report: the cause, what was written, and the next step."""
        writer = self._writer
        if writer is None:
            return Failure(ERROR, f"{self._cause(error)}. Nothing was changed")
        self._list_uncertain_keys()
        outcome = "Nothing was changed"
        if writer.written or writer.in_doubt:
            outcome = f"The command has written {self._written_text()}"
        next_step = f"run it again with --keep-changes-after {self._baseline}"
        if isinstance(error, Compacted):  # includes ``ClusterRestored``; the baseline is of no use anymore
            next_step = "run it again, and review the new preview"
        return Failure(ERROR, f"{self._cause(error)}. {outcome}; to continue, {next_step}")

    def _cause(self, error: TercetError) -> str:
        """Describe an error in terms of this command, with advice where there is any."""
        if error == rpc_errors.PERMISSION_DENIED:
            return f"{error}: the user needs read and write permission for {self._prefix_text}"
        if isinstance(error, rpc_errors.DatabaseFull):
            advice = "free some space and run `tercetctl alarm disarm`"
            if not self._options.snapshot:
                advice += f"; save a snapshot before a compaction beyond {self._target_text}"
            return f"{error}: {advice}"
        if isinstance(error, ClusterRestored):
            return "the cluster was restored or replaced while the command was running"
        if isinstance(error, Compacted):
            return (
                f"a compaction has removed changes after revision {self._baseline} before the command could "
                f"check them; the oldest available revision is {error.compact_revision}"
            )
        if isinstance(error, WatchCancelled):
            return f"the watch on {self._prefix_text} was canceled: {error}"
        return with_advice(cause_of(error)) or error_text(error)


def _keys_text(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"
