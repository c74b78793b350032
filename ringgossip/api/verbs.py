"""Every verb of the API, declared once.

A declaration is a signature with types and a docstring; it has no body. The method of the same name in
`node/peer.py` implements it. `arguments.py` lists the types that parameters may have. A result is JSON data,
a type from `results.py`, or a list or tuple of those.
"""
# mypy: disable-error-code="empty-body"

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from ringgossip.api.arguments import FilePath, Progress, Seconds
from ringgossip.api.declaring import VERBS as VERBS
from ringgossip.api.declaring import Call, attribute, immediate, waiting
from ringgossip.results import (
    Artifact,
    BreakerShape,
    CommitReceipt,
    DrainResult,
    Explanation,
    Extended,
    GoneNode,
    Health,
    InboxItem,
    LocalArtifact,
    Member,
    Receipt,
    Retired,
    SyncResult,
    TransferView,
    UploadView,
    Version,
)

if TYPE_CHECKING:
    from ringgossip.config import PeerConfig
    from ringgossip.games.collecting.reading import Collected


class Verbs:
    """The methods that `connect`, `open_peer` and `run_peer` have in common."""

    def _call(self, call: Call) -> Any:
        """Send a call to the peer, and wait for its result."""
        raise NotImplementedError

    # --- publishing and fetching ------------------------------------------------------------------

    @waiting()
    def publish(
        self,
        kind: str,
        path: FilePath,
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        quality: float | None = None,
        metadata: Mapping[str, Any] | None = None,
        name: str | None = None,
        replace: bool = False,
        copies: int = 0,
        timeout: Seconds = 60.0,
        progress: Progress | None = None,
        keep_versions: int | None = None,
        expires: float | None = None,
    ) -> Receipt:
        """Publish a file or folder, then wait up to `timeout` seconds until `copies` other nodes hold it.

        Too few copies is not an error: the receipt lists which nodes hold it and which do not. A database
        snapshot that is postponed is retried until the timeout. The name of a folder ends in `/`.

        `metadata` adds any keys whose values are text, numbers or booleans; filters can select by them.
        `progress` is called with (phase, done, total): `snapshot` and `hash` count bytes, `copies` counts
        nodes. `keep_versions` and `expires` (in seconds) take precedence over `retention:` for this version.

        Raises `UsageError` for bad arguments, `ArtifactRefused` or `SnapshotPostponed` for a problem with the
        file, `OperationFailed` if the name is taken, and `TimedOut` if the record is not even on the local
        disk within `timeout`.
        """

    @waiting()
    def commit(
        self,
        path: FilePath = ".",
        *,
        copies: int = 0,
        timeout: Seconds = 60.0,
        progress: Progress | None = None,
    ) -> CommitReceipt:
        """Send what has changed below `path`, a mirror with `commits` or one of its subfolders, as one save.

        Once it returns, you may overwrite or delete anything there. It waits up to `timeout` seconds until
        `copies` other nodes each hold the whole save; as for `publish`, too few is not an error.

        Raises `UsageError` for any other folder, and `ArtifactRefused` if a file is not whole; then nothing
        leaves. Raises `TimedOut` if there is no room for a copy, and no other node has taken the save.
        """

    @waiting()
    def wait_for(
        self,
        kind: str,
        name: str,
        *,
        origin: str | None = None,
        newer_than: int | None = None,
        version: int | None = None,
        timeout: Seconds = 60.0,
        delivered: bool = False,
    ) -> LocalArtifact:
        """Wait for a verified local copy of the newest obtainable version, and return the artifact.

        Without `origin`, use the latest version from any author. With `version`, use exactly that one. If
        only an older copy is here after `timeout` seconds, return it with a `warning`. If there is no copy,
        raise `TimedOut` with the artifact's current status.

        With `delivered`, also wait until `deliver:` has put that version, or a later one, into its folder;
        `path` is then the path there. Raises `UsageError` at once if no rule matches.
        """

    @waiting()
    def wait_for_all(
        self, kind: str, *, timeout: Seconds = 60.0, set_aside: bool = False
    ) -> list[LocalArtifact]:
        """Wait until all that `deliver:` gets of a kind is in its folder; return it, the newest last.

        What a program took from an inbox, or deleted from a mirrored folder, is left out. Raises `TimedOut`,
        `UsageError` without a rule, and `OperationFailed` if no living node holds something that is missing.

        A job on several machines gets its last whole step back. With `set_aside`, this machine's part of a
        later step is renamed to a hidden backup, and that step ends, so that the program picks the whole one.
        Without `set_aside`, the call also waits for a newest version whose only holder has just gone away.
        """

    @waiting()
    def wait_for_checkpoint(
        self, kind: str, name: str = "", *, after: str = "", timeout: Seconds = 60.0
    ) -> LocalArtifact:
        """Wait until `deliver:` has placed another whole checkpoint of the model than `after`; return it.

        Pass the `path` of the last result as `after`, or nothing for the newest checkpoint. `name` chooses
        a model, such as "actor". The next step does not change what is at `path`. The result also has the
        checkpoint's `identity` and `step`; its other fields describe the main file.

        Raises `TimedOut`. Raises `UsageError` without a rule, or if a first call needs a `name`.
        """

    @waiting()
    def wait_for_items(self, kind: str, count: int, *, timeout: Seconds = 60.0) -> list[InboxItem]:
        """Wait until this node's inbox of a kind has `count` items; return that many, the oldest first.

        The call takes nothing: delete or move each `path`, or the next call returns it again. Raises
        `TimedOut` with the number of items that are there, and `UsageError` without such an inbox.
        """

    @immediate()
    def artifacts(self, kind: str | None = None, *, unlisted: bool = False, **filters: Any) -> list[Artifact]:
        """Return the listed artifacts, including those with no local copy.

        `filters` match `origin`, `name`, `complete` or metadata fields; the latter may also be given as one
        mapping, `metadata`. With `unlisted`, also return artifacts that were withdrawn or whose origin is
        retired.
        """

    def artifact(self, kind: str, origin: str, name: str) -> Artifact | None:
        """Return the newest version of one artifact, or None if it is unknown."""
        return next(iter(self.artifacts(kind, unlisted=True, origin=origin, name=name)), None)

    @immediate()
    def gone_nodes(self) -> list[GoneNode]:
        """Return the nodes that are gone and still have listed artifacts, the longest gone first."""

    @immediate()
    def signed_by(self, name: str, *, generation: int | None = None) -> list[Artifact]:
        """Return the listed artifacts that revoking a node or token would unlist.

        With `generation`, leave out what the node published with the credentials of a later enrollment.
        """

    def collected(
        self,
        board_type: str | None = None,
        num_players: int | None = None,
        *,
        table: str = "games",
        by: Iterable[Any] = (),
    ) -> "Collected":
        """Return the merged database of all games for this board type and number of players.

        For another collected `table`, pass the values of its partition columns as `by`.
        Raises `OperationFailed` if `collect:` is off.
        """
        from ringgossip.games.collecting.reading import pick

        return pick(self.status().get("collected"), board_type, num_players, table, by)

    # --- lifecycle --------------------------------------------------------------------------------

    @waiting()
    def versions(self, kind: str, name: str | None = None, *, origin: str | None = None) -> list[Version]:
        """Return the versions of `name` that live members hold, from all authors, newest first.

        Without a name, return all overwritten and ended versions that can be brought back, the latest first.
        """

    @waiting()
    def rollback(
        self,
        kind: str,
        name: str,
        to: int,
        *,
        origin: str | None = None,
        save: bool = False,
        copies: int = 0,
        timeout: Seconds = 60.0,
    ) -> Receipt:
        """Republish the content of version `to` as the next version; wait for `copies` as `publish` does.

        With `save`, its folder or series becomes as it was at that save: later steps end into the history.

        Raises `UsageError` if several authors have a version `to` and `origin` is not given.
        Raises `OperationFailed` if no live member holds that version, or this node may not publish the name.
        """

    @waiting()
    def withdraw(self, artifact: str, *, up_to: int | None = None, timeout: Seconds = 60.0) -> Artifact:
        """Unlist one of this node's artifacts (`kind/origin/name`) and stop replicating it.

        No file is deleted, and the call is idempotent. Publishing the artifact again lists it again. Raises
        `UsageError` for a malformed artifact name, and `OperationFailed` for another node's artifact.
        With `up_to`, end only that older version and those before it, such as offloaded ones.
        """

    @waiting()
    def expire(self, path: FilePath, *, dry_run: bool = False, timeout: Seconds = 60.0) -> dict[str, Any]:
        """Expire what was deleted from a mirrored folder, without waiting for successors.

        All nodes delete their copies. Pinned and offloaded names stay. A dry run only lists the names, as
        `would_expire`.
        """

    @waiting()
    def pin(self, artifact: str, *, timeout: Seconds = 60.0) -> Artifact:
        """Exempt an artifact from expiry and `keep:` on this node.

        Pinning it on its author's node exempts it from expiry on all nodes.
        """

    @waiting()
    def unpin(self, artifact: str, *, timeout: Seconds = 60.0) -> Artifact:
        """Undo `pin`. An artifact whose lifetime has ended meanwhile expires at once."""

    @waiting()
    def offload(
        self,
        kind: str,
        path: FilePath,
        *,
        copies: int = 2,
        name: str | None = None,
        force: bool = False,
        dry_run: bool = False,
        timeout: Seconds = 3600.0,
    ) -> dict[str, Any]:
        """Publish a file or folder, wait until `copies` non-ephemeral nodes verify it, then delete it.

        Raises `OperationFailed` or `TimedOut`, and keeps the file, if it changes, has a writer, will expire
        (unless `force`), or too few nodes verify it. Returns `artifact`, `sequence`, `holders`, `deleted`
        and `warnings`.
        """

    @waiting(streamed=("removed", "kept"))
    def gc(self, *, dry_run: bool = False, force: bool = False) -> dict[str, Any]:
        """Delete local copies of unlisted artifacts and empty `damaged/`; return `usage`, `removed`, `kept`.

        A copy that no other node promises to keep is deleted only with `force`.
        """

    # --- moving data now --------------------------------------------------------------------------

    @waiting(streamed=("details.items",))
    def sync(
        self,
        data_type: str = "all",
        targets: Iterable[str] | None = None,
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        metadata: Mapping[str, Any] | None = None,
        priority: str = "normal",
        timeout: float | None = None,
        bandwidth_limit: float | None = None,
        exclude_nodes: Iterable[str] = (),
        prefer_ephemeral: bool = False,
        require_confirmation: bool = False,
        source_node: str | None = None,
        reason: str = "",
        progress: Progress | None = None,
    ) -> SyncResult:
        """Replicate artifacts to `targets`, and return the outcome for each (artifact, target) pair.

        `targets` None or ["all"] means every node that may receive the kind. With `source_node`, download
        that node's artifacts to this node instead. `bandwidth_limit` caps each target's download, in bytes
        per second. `progress` is called with ("sync", bytes done, total bytes). `board_type`, `num_players`
        and `metadata` select artifacts; if they match none, the sync fails and says so.

        Raises `UsageError` for bad arguments only; failed transfers are reported in the result.
        """

    @waiting(streamed=("details.items",))
    def trigger_priority_sync(
        self,
        reason: str = "orphan_games_recovery",
        source_node: str | None = None,
        config_key: str | None = None,
        data_type: str = "games",
        *,
        timeout: float | None = None,
    ) -> SyncResult:
        """Download the artifacts of `source_node` (None: any node) at critical priority, confirmed."""

    @waiting(streamed=("below",))
    def drain(self, deadline: float | None = None) -> DrainResult:
        """Copy the artifacts that only this node holds to others, most at risk first.

        That includes what shared folders hold now. The result lists what is still at risk. `deadline` is the
        time limit in seconds, and defaults to the configured `drain_seconds`.
        """

    @waiting()
    def dismiss(self, path: FilePath) -> list[str]:
        """Give up the unsent games of the files that have left a shared folder, at or below `path`.

        `drain` no longer fails for them. No artifact changes. Returns the paths that those files had.
        """

    @immediate()
    def notify(self, name: str, /, **fields: Any) -> None:
        """Report an application event from `events.SIGNALS`: `notify("TRAINING_STARTED", node_id="gpu-3")`.

        The event is also sent to the named node. Raises `UsageError` for an unknown event name, and
        `OperationFailed` for an unknown node.
        """

    # --- orders of the cluster authority ----------------------------------------------------------

    @immediate()
    def retire(self, order: bytes) -> Retired:
        """Submit the authority's signed order to retire a node. It is gossiped to every peer.

        Raises `UsageError` for an invalid order.
        """

    @immediate()
    def extend(self, order: bytes) -> Extended:
        """Submit the authority's signed order to extend a join token. It is gossiped to every peer.

        Raises `UsageError` for an invalid order, and for a token that was revoked.
        """

    @immediate()
    def token_state(self, name: str) -> dict[str, Any]:
        """Return whether the token of this name is `revoked`, and `extended_until` in Unix seconds, or 0."""

    @immediate(key="waits_for")
    def new_gossip_key(self, order: bytes) -> list[str]:
        """Submit the authority's signed order to rotate the gossip key. It is gossiped to every peer.

        Returns an empty list. Raises `UsageError` for an invalid order.
        """

    # --- the state of the peer and the cluster ----------------------------------------------------

    @immediate()
    def members(self) -> list[Member]:
        """Return all known members, including this node."""

    @immediate()
    def transfers(self) -> list[TransferView]:
        """Return the downloads in progress."""

    @immediate()
    def uploads(self) -> list[UploadView]:
        """Return the uploads in progress."""

    @immediate()
    def explain(self, artifact: str, node: str) -> Explanation:
        """Explain why a node has, lacks or will get an artifact (`kind/origin/name`).

        Raises `UsageError` for a malformed artifact name, and `OperationFailed` for an unknown artifact.
        """

    @waiting(streamed=("nodes",))
    def cluster(self, timeout: Seconds = 5.0) -> dict[str, Any]:
        """Return the status of the whole cluster: `verdict`, `nodes`, `transfers`, `trouble` and more.

        Queries the other members. An unresponsive one delays only the first call, by up to `timeout` seconds.
        """

    @waiting(key="members")
    def reachability(self, timeout: float = 8.0) -> list[dict[str, Any]]:
        """Ask up to three members to connect back to this node, and return one report per member.

        - `addresses`: our addresses, each with the connection error (empty: success; None: no answer).
        - `datagram`: size of the largest datagram echoed (None: the member accepts none; 0: none came back).
        - `clock`: the seconds by which the member's clock is ahead of ours.
        """

    @immediate()
    def status(self) -> dict[str, Any]:
        """Return what `ringgossip status --json` prints."""

    @immediate()
    def health_check(self) -> Health:
        """Return whether the peer is healthy, with details."""

    def breakers(self) -> tuple[BreakerShape, ...]:
        """Return every route to a peer that failed and has not worked since."""
        return tuple(map(BreakerShape.read, self.status()["breakers"]))

    @attribute
    def counters(self) -> dict[str, int]:
        """All counters, since the peer started."""

    @attribute
    def missing(self) -> int:
        """The number of wanted artifacts with no complete local copy."""

    @attribute
    def listed_here(self) -> tuple[int, int]:
        """The number of listed artifacts, and of those whose newest version is readable locally."""

    @immediate()
    def reload(self, config: "PeerConfig") -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Apply the rules and limits of `config`, until the peer's process ends or reloads its file.

        Returns the keys that were applied, and the changed keys that take effect only after a restart.
        """

    # --- for the facade ---------------------------------------------------------------------------

    @immediate()
    def pending(self, kind: str) -> list[Artifact]:
        """Return the listed artifacts that this node lacks and wants, now or once its disk has room."""

    @waiting()
    def shared_as(self, kind: str, path: FilePath) -> dict[str, Any]:
        """Return the `path`, `name` and `metadata` that `share:` gives a file; empty if it is not shared."""
