"""`revoke --keep-games-except`: publish the games of a token's honest nodes again, as this node's own.

No peer serves a revoked node's artifacts, so what this node lacks is fetched and published first. The rest
follows the revocation, which hours of copying must not delay. That rest is noted in a file, so that the same
command continues after an interruption, and is pinned, so that `gc` spares it meanwhile.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ringgossip._base.text import names_text
from ringgossip.cli.output import note
from ringgossip.errors import ArtifactRefused, OperationFailed, UsageError

if TYPE_CHECKING:
    from ringgossip.client import Artifact, Client

# Metadata that publishing derives again.
_FACTS = ("games_total", "games_completed", "board_configs", "rows_estimate")
_MIN_BYTES_PER_SECOND = 2e6


class KeptGames:
    """The games to keep when the token or node `name` is revoked."""

    def __init__(self, authority: Path, name: str, generation: int, excepted: str) -> None:
        self._name, self._generation = name, generation
        self._excepted = {word.strip() for word in excepted.split(",")} - {"none"}
        # An unset shell variable would keep the stolen machine's games, or swallow `--dry-run`.
        if any(not word or word.startswith("-") for word in self._excepted):
            raise UsageError(f"--keep-games-except needs node names or `none`, not {excepted!r}")
        self._file = authority / f"{name}.unpublished.json"
        self._pending: dict[str, dict[str, Any]] = {}  # new name -> arguments of `publish`
        self._pins: list[str] = []  # the artifacts that this command pinned, and the user did not
        self._kept: list[str] = []
        self._lost: list[str] = []

    def select(self, client: "Client") -> "list[Artifact]":
        """Return the listed games of the nodes that are not excepted."""
        from ringgossip.content.extracts import SOURCE_ORIGIN

        signed = client.signed_by(self._name, generation=self._generation)
        origins = {one.origin for one in signed}
        # After a typo, the stolen machine's games would be published under a trusted name.
        if signed and (unknown := self._excepted - origins - {one["name"] for one in client.members()}):
            raise UsageError(
                f"no node is named {min(unknown)}, so nothing is revoked; "
                f"these have published: {names_text(sorted(origins), 50)}"
            )
        honest = origins - self._excepted
        # A holder's extract ends with the database whose deleted games it has.
        others = (artifact for artifact in client.artifacts("games") if artifact.origin not in origins)
        extracts = [artifact for artifact in others if artifact.metadata.get(SOURCE_ORIGIN) in honest]
        games = (artifact for artifact in signed if artifact.kind == "games" and artifact.origin in honest)
        return [
            artifact
            for artifact in (*games, *extracts)
            if artifact.metadata.get(SOURCE_ORIGIN) not in self._excepted
        ]

    def prepare(self, client: "Client") -> None:
        """Do what must precede the revocation."""
        from ringgossip.identity.files import PUBLIC, write_atomic

        with suppress(FileNotFoundError):
            self._pending, self._pins = json.loads(self._file.read_bytes())
        try:
            status, selected = client.status(), self.select(client)
            for artifact in selected:
                self._prepare_versions(client, artifact, status["node"])
            unpinned = {one.text for one in selected} - set(status["pinned"])
            self._pins += unpinned
            write_atomic(self._file, json.dumps([self._pending, self._pins]).encode(), PUBLIC)
            for text in unpinned:
                client.pin(text)
        except (OperationFailed, OSError) as error:
            raise OperationFailed(f"nothing is revoked, because games cannot be kept: {error}") from None

    def _prepare_versions(self, client: "Client", artifact: "Artifact", me: str) -> None:
        origin, name = artifact.origin, artifact.name
        versions = client.versions("games", name, origin=origin)
        if not versions:
            self._lost.append(artifact.text)
        for version in versions:
            is_here, is_newest = me in version.holders, version is versions[0]
            timeout = 60 + version.size / _MIN_BYTES_PER_SECOND
            if not is_here:
                note(f"fetching version {version.sequence} of {artifact.text}")
            # A running node replaces its newest version all the time.
            exact = None if is_newest else version.sequence
            try:
                here = client.wait_for("games", name, origin=origin, version=exact, timeout=timeout)
            except OperationFailed:
                if is_newest or (not is_here and version in client.versions("games", name, origin=origin)):
                    raise
                continue  # It was not a kept version, but one that its successor was about to replace.
            metadata = {key: value for key, value in here.metadata.items() if key not in _FACTS}
            new_name = f"{origin}/{name}" if is_newest else f"{origin}/{version.sequence}/{name}"
            self._pending[new_name] = {"path": here.path, "metadata": metadata, "timeout": timeout}
            if not is_here:
                self._publish(client, new_name)  # A fetched copy may be evicted.

    def _publish(self, client: "Client", name: str) -> None:
        note(f"publishing {name}")
        try:
            receipt = client.publish("games", name=name, replace=True, **self._pending.pop(name))
        except (ArtifactRefused, UsageError) as error:
            note(f"warning: {name} is not kept: {error}")
            self._lost.append(f"games/{name}")
        else:
            self._kept.append(receipt.artifact.text)

    def finish(self, client: "Client") -> dict[str, list[str]]:
        """Publish the rest; return the new artifacts, and the old ones that could not be kept."""
        try:
            for name in list(self._pending):
                if name.partition("/")[0] not in self._excepted:
                    self._publish(client, name)
            for text in self._pins:
                client.unpin(text)
        except KeyboardInterrupt:
            note(f"{self._name} is revoked, but not all games are kept yet: run this command again")
            raise
        except OperationFailed as error:
            raise OperationFailed(
                f"{self._name} is revoked, but not all games are kept yet: {error}; run this command again"
            ) from None
        self._file.unlink()
        return {"kept": sorted(self._kept), "not_kept": sorted(self._lost)}
