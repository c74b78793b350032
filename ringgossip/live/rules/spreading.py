"""What the core calls when a live file gets a record, or our copy of it changes."""

from dataclasses import dataclass

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import Out
from ringgossip.protocol.interfaces.live import AnnouncingRules, AudienceRules, BatchRules, OutlineRules


@dataclass(kw_only=True)
class Spreading:
    """Passes each event to the machines for routine versions. It has no state of its own."""

    me: PeerId
    outline: OutlineRules
    audience: AudienceRules
    announcing: AnnouncingRules
    batches: BatchRules

    def on_record_admitted(
        self, record: Record, before: Record | None, sender: PeerId | None, now: float
    ) -> Out:
        """Send our own routine version to those who need it now. The caller gossips all but routine ones."""
        self.outline.update(record)
        out = self.batches.on_record_admitted(record, sender, now)
        is_just_signed = sender is None
        if record.is_routine and is_just_signed and before is not None:
            return out + self.announcing.published(before, record, now)
        self.announcing.forget(record.key)
        return out

    def peers_to_notify(self, record: Record, now: float) -> tuple[list[PeerId], set[PeerId]]:
        """Return who hears at once of our copy of a routine version, and who within a second."""
        recipients = self.audience.recipients(record)
        soon = {*recipients, *self.batches.followers(now), *self.audience.leaving(record.kind)}
        if record.signer == self.me:
            return recipients, soon  # It shares a packet with the record.
        return [], soon
