"""Follow each chapter of ``docs/tutorial``: edit the files, run the command lines, and compare the output."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.docs.shell import Command, Shell, output_pattern, run_commands, sections
from tests.support.docs.tutorials import apply_patch
from tests.support.paths import DOCS
from tests.support.user_pytest import run_pytest

CHAPTERS = sorted((DOCS / "tutorial").glob("*.md"))
#: Load only Tercet's plugin, and start no workers. Both save CPU time.
PYTEST_SETTINGS = {
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    "PYTEST_ADDOPTS": "-p tercet.pytest_plugin --tercet-jobs 1",
}


def follow(chapter: Path, files: dict[str, str]) -> Iterator[Command]:
    """Yield a chapter's command lines, and apply the edits between them to the texts in ``files``."""
    for block in re.finditer(r"^```(\w+)\n(.*?)^```", chapter.read_text(), re.DOTALL | re.MULTILINE):
        language, text = block.groups()
        if language == "python" and text.startswith("# "):
            name, _, source = text.removeprefix("# ").partition("\n")
            files[name] = source
        elif language == "diff":
            apply_patch(text, files)
        elif language == "console":
            yield from sections(block[0])[""]


def files_after(chapters: list[Path]) -> dict[str, str]:
    files: dict[str, str] = {}
    for chapter in chapters:
        list(follow(chapter, files))
    return files


def save(files: dict[str, str], directory: Path) -> None:
    for name, text in files.items():
        path = directory / name
        # A node that has just started in the background could otherwise read a truncated file.
        if not path.exists() or path.read_text() != text:
            path.write_text(text)


def run_until_error(command: Command, directory: Path) -> None:
    """Run pytest until it prints the error in the first shown line. Its report would be costly."""
    error = output_pattern(command.shown[0].removeprefix("E"))
    arguments = [sys.executable, "-m", *command.text.split()]
    output = ""
    with subprocess.Popen(
        arguments, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                if re.search(error, line):
                    return
                output += line
        finally:
            process.kill()
    pytest.fail(f"{command.text} did not print {command.shown[0]!r}:\n{output}")


@pytest.mark.costly
@pytest.mark.parametrize("checked", ["errors", pytest.param("reports", marks=pytest.mark.nightly)])
@pytest.mark.needs("curl")
@pytest.mark.parametrize("chapter", CHAPTERS, ids=lambda chapter: chapter.stem)
def test_chapter_produces_the_shown_output(
    chapter: Path, checked: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in PYTEST_SETTINGS.items():
        monkeypatch.setenv(name, value)
    files = files_after(CHAPTERS[: CHAPTERS.index(chapter)])
    with closing(Shell(tmp_path)) as shell:
        for command in follow(chapter, files):
            save(files, tmp_path)
            if "1 failed in ..." not in command.shown:
                run_commands([command], shell)
            elif checked == "errors":
                run_until_error(command, tmp_path)
            else:
                run_commands([Command(command.text, [*command.shown, "exit status 1"])], shell)


def test_complete_program_is_the_result_of_the_edits() -> None:
    program = files_after(CHAPTERS)["jobs.py"]
    assert CHAPTERS[-1].read_text().endswith(f"```python\n{program}```\n")


@pytest.mark.nightly
def test_second_release_passes_all_tests_and_an_upgrade_under_faults(tmp_path: Path) -> None:
    files = files_after(CHAPTERS)
    files["jobs_v1.py"] = files_after(CHAPTERS[:-1])["jobs.py"]
    patch = '--- test_upgrade.py\n-@tercet.simulate(faults="none", seeds=0)\n+@tercet.simulate(seeds=3)\n'
    apply_patch(patch, files)
    save(files, tmp_path)
    output = run_pytest(tmp_path)
    assert "6 passed" in output, output


@pytest.mark.nightly
def test_asyncio_node_stops_without_repeating_work(tmp_path: Path) -> None:
    files = files_after(CHAPTERS[:-1])
    apply_patch("--- test_stop.py\n-from jobs import serve\n+from on_asyncio import main as serve\n", files)
    save(files, tmp_path)
    output = run_pytest(tmp_path, "test_stop.py")
    assert "1 passed" in output, output


FINISHED_ONCE = """
import tercet
import trio
from cluster import ENDPOINTS, start_nodes
from jobs import Jobs, serve


@tercet.simulate(seeds=10)
async def test_each_job_is_finished_once(world):
    await start_nodes(world, serve)
    async with tercet.connect(ENDPOINTS, timeout=600) as db:
        for _ in range(3):
            await db.call(Jobs.add, "cat")
        await trio.sleep(3)
        await world.wait_until_healed()
        await trio.sleep(3)
        assert all(job.finishes <= 1 for job in (await db.call(Jobs.read)).values()), "finished twice"
"""
UNFENCED = """\
--- jobs.py
     picture: str | None = None
+    finishes: int = 0
--- jobs.py
-        del self.pending[number]
+        self.jobs[number].finishes += 1
+        if number in self.pending:
+            del self.pending[number]
--- jobs.py
-    await db.call(Jobs.finish, number, f"{subject} by {name}", held=held)
+    await db.call(Jobs.finish, number, f"{subject} by {name}", held=tercet.UNFENCED)
"""


@pytest.mark.costly
def test_ten_seeds_expose_an_unfenced_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in PYTEST_SETTINGS.items():
        monkeypatch.setenv(name, value)
    files = files_after(CHAPTERS[:5]) | {"test_once.py": FINISHED_ONCE}
    apply_patch(UNFENCED, files)
    save(files, tmp_path)
    run_until_error(Command("pytest -q test_once.py", ["AssertionError: finished twice"]), tmp_path)
