"""Run two Syncthing 2 devices on loopback that share one folder, as a baseline for benchmarks.

By default Syncthing contacts discovery servers, relays, STUN and its makers. All of that is switched off
here, and `pair` refuses to run unless loopback is the only network interface that is up.
"""

import contextlib
import json
import os
import signal
import subprocess
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

from _cluster import free_port, wait_until

_KEY = "benchmark"
_OPTIONS = {
    "globalAnnounceEnabled": "false",
    "localAnnounceEnabled": "false",
    "relaysEnabled": "false",
    "natEnabled": "false",
    "stunKeepaliveStartS": "0",
    "autoUpgradeIntervalH": "0",
    "crashReportingEnabled": "false",
    "urAccepted": "-1",
    "startBrowser": "false",
    "setLowPriority": "false",  # It would run at another priority than the peers.
    "reconnectionIntervalS": "5",
}
_TIMEOUT = 60.0


class _Device(NamedTuple):
    home: Path
    folder: Path
    id: str
    port: int
    api_port: int

    def get(self, route: str) -> Any:
        """Return the answer of the REST API; None while the device is starting."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.api_port}/rest/{route}", headers={"X-API-Key": _KEY}
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(OSError), opener.open(request, timeout=_TIMEOUT) as answer:
            return json.load(answer)
        return None

    def is_ready(self) -> bool:
        links = (self.get("system/connections") or {}).get("connections", {})
        is_idle = (self.get("db/status?folder=bench") or {}).get("state") == "idle"
        return is_idle and any(link["connected"] for link in links.values())


def is_isolated() -> bool:
    """Return whether loopback is the only interface that is up, as in a new network namespace."""
    links = subprocess.run(["ip", "-json", "link", "show", "up"], capture_output=True, check=True).stdout
    return [link["ifname"] for link in json.loads(links) if link] == ["lo"]


def _generate(program: str, home: Path, folder: Path) -> _Device:
    subprocess.run([program, "generate", "--home", home], capture_output=True, check=True)
    found = subprocess.run([program, "device-id", "--home", home], capture_output=True, check=True, text=True)
    return _Device(home, folder, found.stdout.strip(), free_port(), free_port())


def _set(parent: ElementTree.Element, values: Mapping[str, str]) -> None:
    for path, text in values.items():
        [element] = parent.findall(path)
        element.text = text


def _configure(device: _Device, devices: Sequence[_Device], watch_delay: float) -> None:
    tree = ElementTree.parse(device.home / "config.xml")
    root = tree.getroot()
    [options], [template] = root.findall("options"), root.findall("defaults/folder")
    _set(options, {**_OPTIONS, "listenAddress": f"tcp://127.0.0.1:{device.port}"})
    _set(root, {"gui/address": f"127.0.0.1:{device.api_port}", "gui/apikey": _KEY})
    folder = ElementTree.fromstring(ElementTree.tostring(template))
    folder.attrib.update(id="bench", path=str(device.folder), fsWatcherDelayS=str(watch_delay))
    _set(folder, {"pullerDelayS": "0"})
    root.append(folder)
    for other in (one for one in devices if one != device):
        ElementTree.SubElement(folder, "device", id=other.id)
        entry = ElementTree.SubElement(root, "device", id=other.id)
        ElementTree.SubElement(entry, "address").text = f"tcp://127.0.0.1:{other.port}"
    tree.write(device.home / "config.xml")


@contextlib.contextmanager
def pair(program: str, work: Path, folders: Sequence[Path], watch_delay: float) -> Iterator[list[int]]:
    """Keep two folders in sync; yield the process ids once the devices are connected and idle."""
    if not is_isolated():
        raise SystemExit("Syncthing runs only in a network namespace that has nothing but loopback")
    devices = [_generate(program, work / f"syncthing-{one.name}", one) for one in folders]
    processes: list[subprocess.Popen[bytes]] = []
    try:
        for device in devices:
            _configure(device, devices, watch_delay)
            command = [
                program,
                "serve",
                "--home",
                device.home,
                "--no-browser",
                "--no-restart",
                "--no-upgrade",
            ]
            with (device.home / "log").open("wb") as log:
                processes.append(subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True))
            # Two devices that dial each other at once may drop both connections.
            wait_until(lambda one=device: one.get("system/ping"), _TIMEOUT, "Syncthing to start", 0.1)
        wait_until(lambda: all(one.is_ready() for one in devices), _TIMEOUT, "Syncthing to connect", 0.1)
        yield [process.pid for process in processes]
    finally:
        for process in processes:
            os.killpg(process.pid, signal.SIGKILL)  # Each device is a monitor process and its child.
            process.wait()
