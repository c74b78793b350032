"""The artifact, version and receipt types that both the client and in-process peers return.

These are named tuples, because dataclasses would double the client's import time in a trainer's worker.
`results` wraps them as dataclasses for in-process peers.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple, Self

_ATTRIBUTES = ("lost", "fallback", "warning")


class _ArtifactFields(NamedTuple):
    kind: str
    origin: str
    name: str
    sequence: int
    size: int
    root: str
    metadata: Mapping[str, Any]
    path: str | None
    complete: bool
    holders: tuple[str, ...]
    unlisted: str = ""  # why it is hidden from default listings, such as withdrawn, retired or not_permitted
    via: str = ""  # the member whose copy we read from a shared disk; we then hold no copy ourselves
    newer_by: str = ""  # the node that published this name later; `wait_for` returns that node's version


class Artifact(_ArtifactFields):
    """An artifact as this peer knows it. `root` is in hex; `path` is None unless it is readable locally."""

    # Programs unpack the tuple, so its length is fixed: later additions are attributes only.
    lost = False  # True if no live member holds any version of this artifact.
    fallback = 0  # The number of the older version that is used while no live member holds this one.
    warning = ""  # from `wait_for`: why this is not the newest version

    def noted(self, **attributes: object) -> Self:
        """Set attributes that are not part of the tuple, and return the artifact."""
        vars(self).update(attributes)
        return self

    @classmethod
    def read(cls, told: Mapping[str, Any]) -> "Artifact":
        """Build an artifact from the output of `as_dict`, ignoring keys that a newer peer adds."""
        known = {**told, "holders": tuple(told["holders"])}
        artifact = cls(**{field: known[field] for field in cls._fields if field in known})
        return artifact.noted(**{name: told[name] for name in _ATTRIBUTES if name in told})

    @property
    def text(self) -> str:
        """The artifact's key as text: `kind/origin/name`."""
        return f"{self.kind}/{self.origin}/{self.name}"

    def as_dict(self) -> dict[str, Any]:
        """Return the artifact as JSON-compatible data."""
        plain = {**self._asdict(), "metadata": dict(self.metadata), "holders": list(self.holders)}
        return plain | {name: getattr(self, name) for name in _ATTRIBUTES}

    def matches(self, filters: Mapping[str, object]) -> bool:
        """Return whether the fields or metadata equal all values in `filters`. None matches anything.

        A folder's name may be given without its trailing `/`.
        """
        return all(
            value is None or self._value(key) == value or (key == "name" and self.name == f"{value}/")
            for key, value in filters.items()
        )

    def _value(self, key: str) -> object:
        if key == "config_key":
            from ringgossip.content.metadata import config_key_of

            return config_key_of(self.metadata)
        if key in ("origin", "name", "sequence", "complete"):
            return getattr(self, key)
        return self.metadata.get(key)


class Version(NamedTuple):
    """One version of a name that living members hold; `published_at` is None for authors before 0.3.0."""

    origin: str
    sequence: int
    published_at: float | None  # Unix seconds
    size: int
    holders: tuple[str, ...]

    @classmethod
    def read(cls, told: Mapping[str, Any]) -> "Version":
        """Return a version from its `as_dict`; keys that a newer peer adds are ignored."""
        known = {**told, "holders": tuple(told["holders"])}
        return cls(*(known[field] for field in cls._fields))

    def as_dict(self) -> dict[str, Any]:
        """Return the version as JSON-compatible data."""
        return {**self._asdict(), "holders": list(self.holders)}


class Receipt(NamedTuple):
    """The replication status of a published version.

    `holders` have confirmed a verified, fsynced copy; `missing` have not. `copies` counts the holders,
    excluding this peer, and `wanted` is the requested count. `unchanged` means that this exact version was
    already published.
    """

    artifact: Artifact
    copies: int
    wanted: int
    holders: tuple[str, ...]
    missing: tuple[str, ...]
    unchanged: bool = False
    warnings: tuple[str, ...] = ()
    snapshot_seconds: float = 0.0  # time spent reading a live database; not sent to other processes

    @classmethod
    def read(cls, told: Mapping[str, Any], artifact: type[Artifact] = Artifact) -> "Receipt":
        """Build a receipt from the output of `as_dict`, using `artifact` as the artifact's class."""
        data = told["receipt"]
        holders, missing, warnings = (tuple(data[key]) for key in ("holders", "missing", "warnings"))
        published = artifact.read(told["artifact"])
        return cls(published, data["copies"], data["wanted"], holders, missing, data["unchanged"], warnings)

    @property
    def fulfilled(self) -> bool:
        """Whether the requested number of copies exists."""
        return self.copies >= self.wanted

    def as_dict(self) -> dict[str, Any]:
        """Return the receipt as `ringgossip publish --json` prints it."""
        return {
            "artifact": self.artifact.as_dict(),
            "receipt": {
                "copies": self.copies,
                "wanted": self.wanted,
                "holders": list(self.holders),
                "missing": list(self.missing),
                "unchanged": self.unchanged,
                "warnings": list(self.warnings),
            },
        }
