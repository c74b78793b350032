"""An isolated LAN of Linux network namespaces on one bridge, each with its own nftables rules.

It needs root, `ip` and `nft`; `missing` reports what is unavailable.
"""

import os
import shutil
import subprocess
from collections.abc import Sequence


def run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True)
    assert not done.returncode, f"{' '.join(command)}: {done.stderr}"


def missing() -> str:
    """Return why namespaces are unavailable, or an empty string if they work."""
    for tool in ("ip", "nft"):
        if shutil.which(tool) is None:
            return f"{tool} is not installed"
    name = f"rg{os.getpid()}try"
    tried = subprocess.run(["ip", "netns", "add", name], capture_output=True, text=True)
    if tried.returncode:
        return f"no network namespace may be made here: {tried.stderr.strip()[:100]}"
    filtered = subprocess.run(
        ["ip", "netns", "exec", name, "nft", "add", "table", "inet", "legs"], capture_output=True, text=True
    )
    subprocess.run(["ip", "netns", "del", name], check=True)
    return f"nftables does not work here: {filtered.stderr.strip()[:100]}" if filtered.returncode else ""


class Lan:
    """One namespace per machine name; `address[name]` is its IP address."""

    def __init__(self, *names: str) -> None:
        self._prefix = f"rg{os.getpid()}"
        self._made: list[str] = []
        self.address = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
        try:
            switch = self._make("switch")
            run(*self._at(switch), "ip", "link", "add", "lan", "type", "bridge")
            run(*self._at(switch), "ip", "link", "set", "lan", "up")
            for number, (name, address) in enumerate(self.address.items()):
                there = self._make(name)
                plug = f"port{number}"
                run(
                    *self._at(switch),
                    "ip",
                    "link",
                    "add",
                    plug,
                    "type",
                    "veth",
                    "peer",
                    "eth0",
                    "netns",
                    there,
                )
                run(*self._at(switch), "ip", "link", "set", plug, "master", "lan", "up")
                run(*self.within(name), "ip", "address", "add", f"{address}/24", "dev", "eth0")
                run(*self.within(name), "ip", "link", "set", "eth0", "up")
                run(*self.within(name), "nft", "add", "table", "inet", "legs")
                chain = "{ type filter hook input priority 0; }"
                run(*self.within(name), "nft", "add", "chain", "inet", "legs", "input", chain)
        except BaseException:
            self.close()
            raise

    def _make(self, name: str) -> str:
        made = f"{self._prefix}{name}"
        run("ip", "netns", "add", made)
        self._made.append(made)
        run(*self._at(made), "ip", "link", "set", "lo", "up")
        return made

    def _at(self, made: str) -> Sequence[str]:
        return ("ip", "netns", "exec", made)

    def within(self, name: str) -> Sequence[str]:
        """Return the command prefix that runs a program on this machine."""
        return self._at(f"{self._prefix}{name}")

    def block(self, name: str, of: str, what: str) -> None:
        """Block traffic from `of` that matches the nftables expression `what`, also on open connections."""
        verdict = "reject with tcp reset" if what.startswith("tcp") else "drop"
        rule = f"ip saddr {self.address[of]} {what} {verdict}"
        run(*self.within(name), "nft", "add", "rule", "inet", "legs", "input", *rule.split())

    def open(self, name: str) -> None:
        """Remove all blocks on this machine."""
        run(*self.within(name), "nft", "flush", "chain", "inet", "legs", "input")

    def close(self) -> None:
        """Delete the namespaces. Stop their processes first."""
        for made in self._made:
            subprocess.run(["ip", "netns", "del", made], capture_output=True)
        self._made = []
