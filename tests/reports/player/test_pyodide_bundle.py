"""Tests for the Pyodide bundle, which runs the Raft core in an exported page without a network."""

from __future__ import annotations

import sys
from base64 import b64decode, b64encode
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from tercet.core.trace import read_trace, verify
from tercet.reports.lessons.lesson import load_lesson
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import play_of, render_page
from tercet.reports.player.pyodide_bundle import PyodideMissing, core_script, fetch_pyodide
from tercet.reports.player.what_if import Branch, what_if

from tests.support.paths import PYODIDE_DIR
from tests.support.reports.browser import Browser, needs_browser

needs_pyodide = pytest.mark.needs(PYODIDE_DIR / "msgspec.whl")


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Serve a package index with msgspec's wheel, and return the path of that file."""
    wheel = tmp_path / "simple/msgspec/msgspec-0.23.0-cp314-cp314-pyemscripten_2026_0_wasm32.whl"
    wheel.parent.mkdir(parents=True)
    wheel.write_bytes((PYODIDE_DIR / "msgspec.whl").read_bytes())
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        monkeypatch.setenv("PIP_INDEX_URL", f"http://127.0.0.1:{server.server_port}/simple/")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield wheel
        server.shutdown()
        thread.join()


@needs_pyodide
def test_wheel_is_downloaded_and_verified_without_pip(
    index: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = tmp_path / "cache"
    cache.mkdir()
    for file in PYODIDE_DIR.glob("py*"):
        (cache / file.name).symlink_to(file)
    monkeypatch.setattr(sys, "executable", "/nonexistent/python")
    monkeypatch.setenv("PATH", "")
    fetch_pyodide(cache)
    assert (cache / "msgspec.whl").read_bytes() == index.read_bytes()

    (cache / "msgspec.whl").unlink()
    index.write_bytes(b"another file")
    with pytest.raises(PyodideMissing, match="wrong SHA-256 digest"):
        fetch_pyodide(cache)
    index.unlink()
    with pytest.raises(PyodideMissing, match="does not list msgspec"):
        fetch_pyodide(cache)
    assert not (cache / "msgspec.whl").exists()


def test_private_index_gets_the_credentials_and_errors_omit_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authorizations: list[str | None] = []

    class Handler(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            authorizations.append(self.headers["Authorization"])
            self.send_error(403)

    for name in ("js", "asm.mjs", "asm.wasm"):
        (tmp_path / f"pyodide.{name}").touch()
    (tmp_path / "pyodide-lock.json").touch()
    (tmp_path / "python_stdlib.zip").touch()
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        address = f"127.0.0.1:{server.server_port}/simple"
        monkeypatch.setenv("PIP_INDEX_URL", f"http://ana:secret%21@{address}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            with pytest.raises(PyodideMissing) as raised:
                fetch_pyodide(tmp_path)
        finally:
            server.shutdown()
            thread.join()
    assert authorizations == [f"Basic {b64encode(b'ana:secret!').decode()}"]
    assert f"from http://{address} (HTTP Error 403" in str(raised.value)
    assert "secret" not in str(raised.value)


@needs_browser
@needs_pyodide
def test_exported_lesson_runs_what_if_offline(tmp_path: Path) -> None:
    """The in-browser core produces the same records as the local one, and runs the first page."""
    played = play_lesson(load_lesson("election"))
    (tmp_path / "lesson.core.js").write_text(core_script(PYODIDE_DIR))
    file = tmp_path / "lesson.html"
    plays = [play_view(played), play_of(played.trace)]
    file.write_text(render_page(plays, core="lesson.core.js"), encoding="utf-8")
    local = what_if(played.trace, (Branch(12, ("crash n1", "go 20")),))
    assert verify(local.records).verdict == "valid"
    with Browser(tmp_path / "profile") as page:
        page.open(f"{file.as_uri()}#election/2?12:crash%20n1,go%2020")
        page.wait("document.querySelectorAll('.board').length === 2 || !!document.querySelector('.problem')")
        assert page.evaluate("document.querySelector('.problem')?.textContent") is None
        saved = page.evaluate("document.querySelector('a[download]').href").partition(",")[2]
        page.evaluate("tercet.go('#')")
        node = "document.querySelector('#running [data-node=n2]')"
        page.evaluate(f"{node}.dispatchEvent(new MouseEvent('click'))")
        page.wait("document.getElementById('running').ariaBusy === 'false'")
        assert page.evaluate(f"{node}.dataset.role") == "down"
        assert page.evaluate("problems") == []
    assert read_trace(b64decode(saved)).records == local.records
