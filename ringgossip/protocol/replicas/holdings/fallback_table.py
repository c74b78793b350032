"""The version that stands in for an artifact's newest one while no live member holds that.

`redundancy/lost_versions.py` fills this table. It stands apart, because the policy and placement read it.
"""

from ringgossip.content.record import ArtifactKey, Record


class Fallbacks(dict[ArtifactKey, Record | None]):
    """Maps each such artifact to its newest surviving version, or to None if it is lost altogether."""

    def current_version(self, newest: Record) -> Record | None:
        """Return the current version: `newest` or its fallback; None if the artifact is lost."""
        return self.get(newest.key, newest)
