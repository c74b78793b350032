"""A real browser for tests of pages: Chromium without a window."""

import json
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.helpers.cluster import free_port
from tests.helpers.waiting import TIMEOUT


class Browser:
    """A headless Chromium, controlled through WebDriver."""

    def __init__(self, port: int, profile: Path) -> None:
        self._url = f"http://127.0.0.1:{port}"
        flags = "headless=new no-sandbox disable-gpu disable-quic no-first-run disable-background-networking"
        flags += f" disable-component-update disable-sync user-data-dir={profile}"
        options = {"args": [f"--{flag}" for flag in flags.split()]}
        # Accept self-signed certificates, like a user who clicks through the warning.
        wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
        wanted |= {"acceptInsecureCerts": True}
        session = self._call("POST", "/session", {"capabilities": {"alwaysMatch": wanted}})
        self._session = f"/session/{session['sessionId']}"

    def _call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._url + path, data, {"Content-Type": "application/json"})
        request.method = method
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.load(answer)["value"]

    def post(self, path: str, body: object) -> Any:
        return self._call("POST", self._session + path, body)

    def get(self, path: str) -> Any:
        return self._call("GET", self._session + path)

    def run(self, script: str) -> Any:
        return self.post("/execute/sync", {"script": script, "args": []})

    def look(self, width: int, scheme: str) -> None:
        """Emulate a screen `width` pixels wide, with the `light` or `dark` colour scheme."""
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 600}
        self.devtools("Emulation.setDeviceMetricsOverride", size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.devtools("Emulation.setEmulatedMedia", {"features": features})

    def complaints(self) -> list[Any]:
        """Return the console messages since the last call."""
        said: list[Any] = self.post("/se/log", {"type": "browser"})
        return said

    def devtools(self, command: str, parameters: object) -> Any:
        return self.post("/goog/cdp/execute", {"cmd": command, "params": parameters})


@contextmanager
def browsing(profile: Path) -> Iterator[Browser]:
    """Yield a running browser; skip the test if chromedriver is missing."""
    driver = shutil.which("chromedriver")
    if driver is None:
        pytest.skip("needs Debian's chromium and chromium-driver, which .ci/run installs")
    # With port 0, the driver takes a free IPv6 port, and fails if a connection has that IPv4 port.
    port = free_port("127.0.0.1")
    process = subprocess.Popen([driver, f"--port={port}"], stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        assert any("started successfully" in line for line in process.stdout), "chromedriver has exited"
        browser = Browser(port, profile)
        try:
            yield browser
        finally:
            # The driver leaves its browser running when it ends.
            browser._call("DELETE", browser._session)
    finally:
        process.terminate()
        process.wait(TIMEOUT)
