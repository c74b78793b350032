"""Apply `match:` to the files inside a folder that is named after its score.

A trainer saves `best-0.9/model.pt`, and a reader's `deliver:` rule has `match: "*.pt"`. `best-0.9/` is sent
as one artifact, whose name does not match, but the rule must still deliver it.

Only the download shows which files a folder has. Until then the folder is undecided: no rule applies to it
yet, but the files that were saved together with it wait for it.
"""

from collections.abc import Callable

from ringgossip.config.settings import DeliverRule
from ringgossip.content.record import ArtifactKey
from ringgossip.filters import fits
from ringgossip.folders.rules.delivery.parts import ListingOf
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.peer.queries import Queries


class ScoredFolders:
    """Matches the rules of one delivery folder. `entry` returns what was delivered at a path (`Slot`)."""

    def __init__(
        self, query: Queries, listing_of: ListingOf, entry: Callable[[Slot], DeliveredPath | None]
    ) -> None:
        self._query = query
        self._listing_of = listing_of
        self._entry = entry

    def matches(self, rule: DeliverRule, name: Slot | ArtifactKey) -> bool:
        """Return whether `name` is a folder like `best-0.9/` that is known to have a file for this rule."""
        # `may_match_inside` judges by the name alone, and is true only for models.
        if not rule.may_match_inside(name.kind, name.name):
            return False
        folder = name.name.removesuffix("/") + "/"
        versions = self._query.named(name.kind, folder)
        if listings := list(filter(None, map(self._listing_of, versions))):
            files = (file.path for listing in listings for file in listing.published if file.is_file)
            return any(fits(folder + path, rule.match) for path in files)
        if any(map(self._query.has_shared_copy, versions)):
            return True  # Another node stores it on a disk that we share, and only that node has the listing.
        # This node stores no copy to look into. If it has delivered the folder, the rule must still apply,
        # or the delivery would not be removed when the folder expires.
        entry = self._entry(Slot.of(ArtifactKey(name.kind, name.origin, folder), rule.by_node))
        return entry is not None and entry.key.name == folder

    def is_undecided(self, rule: DeliverRule, key: ArtifactKey) -> bool:
        """Return whether the rule may match a folder whose files, or even whose record, are yet to arrive."""
        if not rule.may_match_inside(key.kind, key.name):
            return False
        versions = self._query.named(key.kind, key.name.removesuffix("/") + "/")
        if not versions:
            # No such folder is known. Expect one, unless the name is a known file, such as `loss=0.25.ckpt`.
            return not self._query.named(key.kind, key.name)
        # A version will arrive if it is neither withdrawn nor expired, and this node wants it (`awaits`).
        listed = (version for version in versions if not self._query.unlisted(version))
        return any(
            self._query.wants_now_or_later(version) and not self._query.holds(version) for version in listed
        )
