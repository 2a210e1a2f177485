"""A headless Firefox for page tests, driven by WebDriver BiDi over a WebSocket on the loopback interface."""

from __future__ import annotations

import base64
import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, Event, Request, TextMessage

from .browser import COLLECT_ERRORS, TIMEOUT_SECONDS, Driver

needs_firefox = pytest.mark.needs("firefox-esr")
_PREFERENCES = {
    "network.dns.disabled": True,  # Firefox must not reach its vendor's services
    "network.proxy.type": 0,
    "security.default_personal_cert": "Select Automatically",  # a headless browser cannot ask
    "ui.prefersReducedMotion": 1,
    "dom.ipc.processPrelaunch.enabled": False,  # spare processes only take CPU time
}


@contextmanager
def open_firefox(profile: Path) -> Iterator[Firefox]:
    """Start a browser with a new profile in this directory, and stop it afterward."""
    lines = (f"user_pref({json.dumps(name)}, {json.dumps(value)});\n" for name, value in _PREFERENCES.items())
    (profile / "user.js").write_text("".join(lines))
    command = ["firefox-esr", "--headless", "--no-remote", "--profile", profile, "--remote-debugging-port=0"]
    environment = os.environ | {"HOME": str(profile)}
    process = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        with socket.create_connection(("127.0.0.1", _port_of(process, profile)), TIMEOUT_SECONDS) as stream:
            yield Firefox(stream)
    finally:
        process.terminate()
        process.wait(timeout=TIMEOUT_SECONDS)


def _port_of(process: subprocess.Popen[bytes], profile: Path) -> int:
    """Wait until Firefox has written the port on which it listens."""
    file = profile / "WebDriverBiDiServer.json"
    end = time.monotonic() + TIMEOUT_SECONDS
    while not (file.exists() and file.read_text().rstrip().endswith("}")):
        assert process.poll() is None, f"Firefox has exited with {process.returncode}"
        assert time.monotonic() < end, "timed out waiting for Firefox"
        time.sleep(0.05)
    return int(json.loads(file.read_text())["ws_port"])


class Firefox(Driver):
    """A browser with one page. Use ``open_firefox`` to get one."""

    def __init__(self, stream: socket.socket) -> None:
        self._stream = stream
        self._connection = WSConnection(ConnectionType.CLIENT)
        self._events = self._receive_events()
        self._number = 0
        host, port = stream.getpeername()
        stream.sendall(self._connection.send(Request(host=f"{host}:{port}", target="/session")))
        assert isinstance(next(self._events), AcceptConnection)
        self._call("session.new", capabilities={})
        self._call("script.addPreloadScript", functionDeclaration=f"() => {{{COLLECT_ERRORS}}}")
        self._context = self._call("browsingContext.create", type="tab")["context"]

    def open(self, address: str) -> None:
        """Load a page and wait until its scripts have run."""
        self._call("browsingContext.navigate", context=self._context, url=address, wait="complete")

    def evaluate(self, expression: str) -> Any:
        # JSON is simpler to decode than the protocol's own form of values.
        as_json = f"Promise.resolve({expression}).then((value) => JSON.stringify(value ?? null))"
        target = {"context": self._context}
        result = self._call("script.evaluate", expression=as_json, target=target, awaitPromise=True)
        assert result["type"] == "success", result["exceptionDetails"]["text"]
        return json.loads(result["result"]["value"])

    def click(self, element: str) -> None:
        """Wait until an expression returns an element, and click its first line with the mouse."""
        self.wait(f"Boolean({element}?.getClientRects().length)")
        self.evaluate(f"{element}.scrollIntoView({{block: 'center'}})")
        box = self.evaluate(f"{element}.getClientRects()[0]")
        center = {"x": round(box["x"] + box["width"] / 2), "y": round(box["y"] + box["height"] / 2)}
        button = [{"type": kind, "button": 0} for kind in ("pointerDown", "pointerUp")]
        self._perform("pointer", [{"type": "pointerMove", **center}, *button])

    def type(self, text: str) -> None:
        """Press the key of each character. WebDriver has private characters for keys such as the arrows."""
        self._perform("key", [{"type": kind, "value": key} for key in text for kind in ("keyDown", "keyUp")])

    def resize(self, width: int, height: int) -> None:
        """Set the size of the viewport."""
        viewport = {"width": width, "height": height}
        self._call("browsingContext.setViewport", context=self._context, viewport=viewport)

    def screenshot(self, file: Path) -> None:
        """Save a screenshot as PNG."""
        picture = self._call("browsingContext.captureScreenshot", context=self._context)
        file.write_bytes(base64.b64decode(picture["data"]))

    def _perform(self, device: str, actions: list[dict[str, Any]]) -> None:
        source = {"type": device, "id": device, "actions": actions}
        self._call("input.performActions", context=self._context, actions=[source])

    def _call(self, method: str, **parameters: Any) -> Any:
        """Return the result of a command. The session subscribes to no events, so it is the next message."""
        self._number += 1
        command = json.dumps({"id": self._number, "method": method, "params": parameters})
        self._stream.sendall(self._connection.send(TextMessage(command)))
        text = ""
        for event in self._events:
            assert isinstance(event, TextMessage), event
            text += event.data
            if event.message_finished:
                break
        response = json.loads(text)
        assert response["type"] == "success", response
        return response["result"]

    def _receive_events(self) -> Iterator[Event]:
        while True:
            data = self._stream.recv(1 << 16)
            assert data, "Firefox has closed the connection"
            self._connection.receive_data(data)
            yield from self._connection.events()
