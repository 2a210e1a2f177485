"""A headless Chromium for page tests, driven by the DevTools protocol over a pair of pipes."""

from __future__ import annotations

import base64
import json
import os
import select
import shutil
import subprocess
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import pytest

PROGRAM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
needs_browser = pytest.mark.needs(PROGRAM or "chromium")
TIMEOUT_SECONDS = 300.0  # one script walks through all lessons, which takes a minute on a busy machine
#: Without these, Chromium renders its own toolbar, and starts a process for each page that a test opens.
_FEWER_PROCESSES = (
    "--kiosk --disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup "
    "--disable-site-isolation-trials --renderer-process-limit=1"
)
#: Collects a page's errors and warnings. Runs before the page's first script.
COLLECT_ERRORS = """
window.problems = [];
addEventListener("error", (event) => problems.push(event.message));
addEventListener("unhandledrejection", (event) => problems.push(String(event.reason)));
for (const name of ["error", "warn"]) console[name] = (...words) => problems.push(words.join(" "));
"""


class Driver(ABC):
    """The part of a browser's driver that does not depend on its protocol."""

    @abstractmethod
    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression. An exception fails the test."""

    def wait(self, expression: str) -> None:
        """Wait until an expression is true."""
        end = time.monotonic() + TIMEOUT_SECONDS
        while not self.evaluate(expression):
            assert time.monotonic() < end, f"timed out waiting for: {expression}"
            time.sleep(0.02)


class Browser(Driver):
    """A browser with one page. Use as a context manager."""

    def __init__(self, profile: Path, width: int = 1440, height: int = 900) -> None:
        assert PROGRAM is not None
        child_input, self._input = os.pipe()
        self._output, child_output = os.pipe()
        flags = (
            "--headless --no-sandbox --disable-gpu --disable-background-networking --no-first-run "
            f"--disable-dev-shm-usage --remote-debugging-pipe --window-size={width},{height} "
            f"{_FEWER_PROCESSES}"
        )
        script = f'exec "$0" {flags} "--user-data-dir=$1" about:blank 3<&{child_input} 4>&{child_output}'
        self._process = subprocess.Popen(
            ["bash", "-c", script, PROGRAM, str(profile)],
            pass_fds=(child_input, child_output),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(child_input)
        os.close(child_output)
        self._buffer = b""
        self._number = 0
        self._documents = 0  # how many documents the page has shown
        target = self._call("Target.createTarget", {"url": "about:blank"})["targetId"]
        attached = self._call("Target.attachToTarget", {"targetId": target, "flatten": True})
        self._session: str | None = attached["sessionId"]
        self._call("Page.enable", {})
        self._call("Page.addScriptToEvaluateOnNewDocument", {"source": COLLECT_ERRORS})
        self.emulate(width, height)

    def __enter__(self) -> Browser:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait(timeout=TIMEOUT_SECONDS)
        os.close(self._input)
        os.close(self._output)

    def open(self, address: str) -> None:
        """Load a page and wait until its scripts have run."""
        documents = self._documents
        if "loaderId" in self._call("Page.navigate", {"url": address}):  # absent if only the fragment differs
            self._wait_for_document_after(documents)
        document = address.partition("#")[0]  # the player may already have replaced the fragment
        self.wait(f"document.readyState === 'complete' && location.href.startsWith({json.dumps(document)})")

    def reload(self) -> None:
        """Load the page again and wait until its scripts have run."""
        documents = self._documents
        self._call("Page.reload", {})
        self._wait_for_document_after(documents)

    def history(self) -> list[dict[str, Any]]:
        """Return the entries of the page's history, each with its ``url`` and ``title``."""
        return list(self._call("Page.getNavigationHistory", {})["entries"])

    def return_to(self, entry: dict[str, Any]) -> None:
        """Go to an entry of the history that belongs to another document."""
        documents = self._documents
        self._call("Page.navigateToHistoryEntry", {"entryId": entry["id"]})
        self._wait_for_document_after(documents)

    def evaluate(self, expression: str) -> Any:
        parameters = {"expression": expression, "returnByValue": True, "awaitPromise": True}
        result = self._call("Runtime.evaluate", parameters)
        assert "exceptionDetails" not in result, result["exceptionDetails"]
        return result["result"].get("value")

    def press(self, key: str, modifiers: int = 0) -> None:
        """Press a key, by its DOM name."""
        named = {"key": key, "code": "Space" if key == " " else key, "modifiers": modifiers}
        text = {"text": key} if len(key) == 1 else {"text": "\r"} if key == "Enter" else {}
        self._call("Input.dispatchKeyEvent", {"type": "keyDown", **named, **text})
        self._call("Input.dispatchKeyEvent", {"type": "keyUp", **named})

    def type(self, text: str) -> None:
        """Type text into the focused element."""
        self._call("Input.insertText", {"text": text})

    def emulate(self, width: int, height: int, scheme: str = "light", motion: str = "reduce") -> None:
        """Emulate a screen size, and values of ``prefers-color-scheme`` and ``prefers-reduced-motion``."""
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self._call("Emulation.setDeviceMetricsOverride", screen)
        preferences = {"prefers-color-scheme": scheme, "prefers-reduced-motion": motion}
        features = [{"name": name, "value": value} for name, value in preferences.items()]
        self._call("Emulation.setEmulatedMedia", {"features": features})
        self.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")

    def screenshot(self, file: Path) -> None:
        """Save a screenshot as PNG."""
        file.write_bytes(base64.b64decode(self._call("Page.captureScreenshot", {"format": "png"})["data"]))

    def _wait_for_document_after(self, documents: int) -> None:
        # Do not poll with a script: it fails if the browser replaces the document meanwhile.
        while self._documents == documents:
            self._receive()
        self.wait("document.readyState === 'complete'")

    def _call(self, method: str, parameters: dict[str, Any]) -> dict[str, Any]:
        self._number += 1
        message: dict[str, Any] = {"id": self._number, "method": method, "params": parameters}
        if getattr(self, "_session", None) is not None:
            message["sessionId"] = self._session
        os.write(self._input, json.dumps(message).encode() + b"\0")
        while True:
            response = self._receive()
            if response.get("id") == self._number:
                assert "error" not in response, response["error"]
                result: dict[str, Any] = response["result"]
                return result

    def _receive(self) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            ready, _, _ = select.select([self._output], [], [], TIMEOUT_SECONDS)
            assert ready, "timed out waiting for the browser"
            part = os.read(self._output, 1 << 16)
            assert part, "the browser closed the pipe"
            self._buffer += part
        line, _, self._buffer = self._buffer.partition(b"\0")
        found: dict[str, Any] = json.loads(line)
        if found.get("method") == "Page.frameNavigated" and "parentId" not in found["params"]["frame"]:
            self._documents += 1
        return found
