"""Machines that are set up by the code of `ringgossip start` and `ringgossip join`, with folders as flags."""

import json
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import trio

from ringgossip._base.locations import AUTHORITY, CREDENTIALS, JOIN_TOKEN
from ringgossip._base.log import log
from ringgossip.cli import start
from ringgossip.cli.journal import Journal
from ringgossip.cli.peer_options import folder_flags
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.hosts_file.folders import suggest_deliver, suggest_share, suggest_want
from ringgossip.config.hosts_file.rules import ClusterRules, HostRules
from ringgossip.identity.certificate import read_rights
from ringgossip.identity.tokens import make_token, read_token, token_text
from ringgossip.node.joining import Joining, draft_config
from ringgossip.node.peer import Peer
from tests.helpers.virtual.disks import default_limits
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.virtual_time import real_sleep


class _Journal(Journal):
    def log(self, text: str, level: str = "info", /, **more: Any) -> None:
        log.info("%s", text)


def _copy_keys(source: Path, target: Path) -> None:
    """Copy what `start` asks the user to back up."""
    for folder in (AUTHORITY, CREDENTIALS):
        shutil.copytree(source / folder, target / folder, dirs_exist_ok=True)
    shutil.copy(source / JOIN_TOKEN, target)


class _FromFlags(Machine):
    @property
    def _keys(self) -> Path:
        return self.disk.with_name("keys")

    def _file(self) -> Path:
        """Write node.yaml. In a drawn story it only scales the defaults to the disk."""
        keys = {key: value for key, value in self.settings.items() if key not in ("share", "deliver", "may")}
        limits = default_limits() | keys.get("disk", {})
        (path := self.disk / "node.yaml").write_text(json.dumps(keys | {"disk": limits}))
        return path

    def _reader(self, **more: str) -> Callable[..., PeerConfig]:
        given: dict[str, list[str]] = {"share": [], "mirror": [], "deliver": []}
        for key, top in (("share", self.work), ("deliver", self.inbox)):
            for entry in self.settings.get(key, ()):
                flag = "mirror" if entry.get("mirror") else key
                given[flag].append(f"{entry['kind']}={top / entry['kind']}")
        flags = folder_flags(**given) | {"listen": str(self.ports.address)} | more
        return partial(load_config, environment={}, flags=flags)


class FirstMachine(_FromFlags):
    """Runs `start`. After the loss of its data folder, the user restores the keys from their backup."""

    def unpack_keys(self) -> None:
        _copy_keys(self._keys, self.data)

    def config(self) -> PeerConfig:
        if self._keys.exists() and not self.data.exists():
            self.unpack_keys()
        path = self._file()
        draft = draft_config(self._reader(), path, str(self.data), cluster="search", node=self.name)
        self._ours = start._create_what_is_missing(draft, path)
        joining = Joining("", path, str(self.data), node=self.name, credentials=str(self.data / CREDENTIALS))
        return joining.load(self._reader(cluster=self._ours.cluster))

    def opened(self, peer: Peer) -> None:
        rights = {"may": read_rights([self.settings["may"]], "--may")} if "may" in self.settings else {}
        invitation = start._Invitation(self.data, self._ours, rights, _Journal(), quiet=True)
        invitation.check_rights()
        invitation.write(peer)
        if not self._keys.exists():
            _copy_keys(self.data, self._keys)


class JoinedMachine(_FromFlags):
    """Runs `join @join.token`. With a new data folder it is a new node."""

    def config(self) -> PeerConfig:
        if not (token := self.disk / JOIN_TOKEN).exists():
            shutil.copy(self._keys / JOIN_TOKEN, token)
        self.joining = Joining(f"@{token}", self._file(), str(self.data))
        return self.joining.load(self._reader())

    async def write_newer_token(self) -> None:
        old = new = read_token(token_text(self.disk / JOIN_TOKEN))
        while new.grant.not_before <= old.grant.not_before:  # These are whole seconds of real time.
            await real_sleep(0.1)
            new = make_token(self._keys / AUTHORITY, validity=None, seeds=old.seeds, may=old.grant.may)
        (self.disk / JOIN_TOKEN).write_text(new.text())


class ImportedMachine(Machine):
    """A host with the entries of `config import --folders`, unless its settings have earlier ones."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.games = self.work / "data"
        self.played: set[str] = set()  # the ids of the games in the files to which its programs have written
        self.models: list[tuple[float, str]] = []  # what its programs have saved, and when
        self._make_folders()

    def _make_folders(self) -> None:
        for folder in "games", "selfplay", "training":
            (self.games / folder).mkdir(parents=True, exist_ok=True)

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        if not self.exists:  # It may replace a lost machine.
            self._make_folders()
        await super().run(task_status)

    def entries(self) -> dict:
        host = HostRules(name=self.name, role=self.settings["role"], path="work")
        suggested = {"share": suggest_share(host), "deliver": suggest_deliver(ClusterRules(file=""), host)}
        if "deliver" not in self.settings and (want := suggest_want(ClusterRules(file=""), host)):
            suggested["want"] = want
        return {key: self.settings.get(key, entries) for key, entries in suggested.items()}

    def import_again(self) -> None:
        for key in "share", "deliver":
            self.settings.pop(key, None)


MACHINES = {"import": ImportedMachine, "start": FirstMachine, "join": JoinedMachine, "peer": Machine}
