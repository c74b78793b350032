"""What programs are told of an artifact and of who has it, whichever door they use.

Named tuples: dataclasses would double the time that a trainer's worker takes to
import the client. `results` makes dataclasses of them, for whoever has a peer.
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
    unlisted: str = ""  # withdrawn, retired, not_permitted: then only those see it who ask for all
    via: str = ""  # the member that put it where we read it, on a disk that we share; no copy of ours
    newer_by: str = ""  # the node that published this name later: `wait_for` returns that one's


class Artifact(_ArtifactFields):
    """One artifact as this peer knows it; `root` in hex, `path` only while it can be read here."""

    # Programs unpack the tuple, so its length is fixed: later additions are attributes only.
    lost = False  # no living member holds any version
    fallback = 0  # the older version that counts while no living member holds this one
    warning = ""  # from `wait_for`: why this is not the newest version

    def noted(self, **attributes: object) -> Self:
        """Set attributes that are not part of the tuple, and return the artifact."""
        vars(self).update(attributes)
        return self

    @classmethod
    def read(cls, told: Mapping[str, Any]) -> "Artifact":
        """Return an artifact out of its `as_dict`; what a newer peer says more is left out."""
        known = {**told, "holders": tuple(told["holders"])}
        artifact = cls(**{field: known[field] for field in cls._fields if field in known})
        return artifact.noted(**{name: told[name] for name in _ATTRIBUTES if name in told})

    @property
    def text(self) -> str:
        """The artifact as people write it, `kind/origin/name`."""
        return f"{self.kind}/{self.origin}/{self.name}"

    def as_dict(self) -> dict[str, Any]:
        """Return it as plain data."""
        plain = {**self._asdict(), "metadata": dict(self.metadata), "holders": list(self.holders)}
        return plain | {name: getattr(self, name) for name in _ATTRIBUTES}

    def matches(self, filters: Mapping[str, object]) -> bool:
        """Tell whether fields or metadata have these values; None filters nothing.

        The name of a folder may be given without the `/` at its end.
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
        """Return it as plain data."""
        return {**self._asdict(), "holders": list(self.holders)}


class Receipt(NamedTuple):
    """Who has a published version: `holders` have confirmed a verified, synced copy, `missing` have not.

    `copies` counts the holders, this peer not among them; `wanted` is what was asked for.
    `unchanged`: this very version was published before.
    """

    artifact: Artifact
    copies: int
    wanted: int
    holders: tuple[str, ...]
    missing: tuple[str, ...]
    unchanged: bool = False
    warnings: tuple[str, ...] = ()
    snapshot_seconds: float = 0.0  # how long a live database was read for it; no other process is told

    @classmethod
    def read(cls, told: Mapping[str, Any], artifact: type[Artifact] = Artifact) -> "Receipt":
        """Return a receipt out of its `as_dict`, with an artifact of this type."""
        said = told["receipt"]
        holders, missing, warnings = (tuple(said[key]) for key in ("holders", "missing", "warnings"))
        published = artifact.read(told["artifact"])
        return cls(published, said["copies"], said["wanted"], holders, missing, said["unchanged"], warnings)

    @property
    def fulfilled(self) -> bool:
        """Whether there are as many copies as were asked for."""
        return self.copies >= self.wanted

    def as_dict(self) -> dict[str, Any]:
        """Return it as plain data, as `ringgossip publish --json` prints it."""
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
