"""Drives headless Chromium through the DevTools protocol, over a pair of pipes.

with Browser(directory) as browser:
    browser.open(url)
    browser.wait_for_text("#state", "ready")
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from testbed.box import wait_until

PATIENCE_S = 60.0
OPTIONS = [
    "--headless",
    "--disable-gpu",
    "--no-first-run",
    "--remote-debugging-pipe",
    # Chromium contacts nothing but the page.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-quic",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


class Browser:
    """One tab. All of Chromium's files go into ``directory``."""

    def __init__(self, directory: Path) -> None:
        options = [*OPTIONS, f"--user-data-dir={directory}"]
        if os.geteuid() == 0:
            options.append("--no-sandbox")  # it does not start as root otherwise
        self._log = directory / "stderr"
        with open(self._log, "wb") as log:
            self._process = subprocess.Popen(
                # It reads commands from descriptor 3, and replies on 4.
                ["sh", "-c", 'exec chromium "$@" 3<&0 4>&1 </dev/null >&2', "sh", *options],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                bufsize=0,
                env={**os.environ, "HOME": str(directory)},
                start_new_session=True,
            )
        self._ids = count(1)
        self._received = b""
        self._session: dict[str, str] = {}
        self._errors: list[Any] = []

    def __enter__(self) -> Browser:
        try:
            tab = self.call("Target.createTarget", url="about:blank")
            self._session = self.call("Target.attachToTarget", **tab, flatten=True)
            self.call("Runtime.enable")
            self.call("Log.enable")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with self._process, suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def call(self, method: str, **parameters: Any) -> Any:
        """Send a command and return its result."""
        command = {"id": next(self._ids), "method": method, "params": parameters, **self._session}
        self._process.stdin.write(json.dumps(command).encode() + b"\0")
        while (message := self._receive()).get("id") != command["id"]:
            if message.get("method") in (
                "Log.entryAdded",
                "Runtime.consoleAPICalled",
                "Runtime.exceptionThrown",
            ):
                self._errors.append(message["params"])
        assert "error" not in message, message
        return message["result"]

    def _receive(self) -> Any:
        while b"\0" not in self._received:
            ready, _, _ = select.select([self._process.stdout], [], [], PATIENCE_S)
            data = self._process.stdout.read(1 << 20) if ready else b""
            assert data, f"Chromium does not answer: {self._log.read_text()}"
            self._received += data
        message, _, self._received = self._received.partition(b"\0")
        return json.loads(message)

    def evaluate(self, expression: str) -> Any:
        reply = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in reply, reply
        return reply["result"].get("value")

    def console(self) -> list[Any]:
        """Return and clear all that the console shows: messages, exceptions, failed requests."""
        self.evaluate("0")  # receives the pending events
        errors, self._errors = self._errors, []
        return errors

    def open(self, url: str, width: int = 1280, height: int = 900) -> None:
        self.resize(width, height)
        self.call("Page.navigate", url=url)

    def reload(self) -> None:
        """Load the page again, and wait until the new one has replaced it."""
        started = self.evaluate("performance.timeOrigin")
        self.call("Page.reload")
        wait_until(lambda: self.evaluate("performance.timeOrigin") != started, PATIENCE_S, "a page")

    def resize(self, width: int, height: int) -> None:
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)

    def prefer(self, scheme: str) -> None:
        """Set the system's colour scheme: "light" or "dark"."""
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.call("Emulation.setEmulatedMedia", features=features)

    def texts(self, selector: str) -> list[str]:
        """The text of each visible element that matches."""
        return self.evaluate(
            f"[...document.querySelectorAll({json.dumps(selector)})]"
            ".filter((each) => each.checkVisibility())"
            ".map((each) => each.innerText ?? each.textContent)"
        )

    def wait_for_text(self, selector: str, text: str) -> None:
        try:
            wait_until(lambda: any(text in it for it in self.texts(selector)), PATIENCE_S, text)
        except TimeoutError as error:
            error.add_note(f"found {self.texts(selector)}; console: {self.console()}")
            raise

    def focus(self, selector: str) -> None:
        self.evaluate(f"document.querySelector({json.dumps(selector)}).focus()")

    def press(self, selector: str, key: str = "Enter") -> None:
        """Focus an element and press a key."""
        self.focus(selector)
        text = "\r" if key == "Enter" else ""
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, text=text)
        self.call("Input.dispatchKeyEvent", type="keyUp", key=key)

    def type(self, selector: str, text: str) -> None:
        self.focus(selector)
        self.call("Input.insertText", text=text)
