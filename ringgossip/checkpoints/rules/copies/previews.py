"""Previews: let a large file travel while the rest of its save is still written, or settles.

A trainer has closed `step-5/model.pt`, and is writing `step-5/optimizer.pt`. Nothing may be published yet,
because the trainer could be killed. So the author sends an unsigned record, a *preview*, to the linked peers
that will want the model, and serves its chunks. The link shows who the author is.

A reader downloads a preview like any version, but after all others, and never finalises it. The signed record
takes that download over (`download/lifecycle.py`). If none follows, the reader deletes what has arrived.
A preview enters no catalog, causes no event, and is not passed on.
"""

from typing import Final

from ringgossip.content.record import (
    NO_SIGNATURE,
    ArtifactKey,
    Record,
    make_record,
    signer_problem,
    unpack_record,
)
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, Draft, Out, Send
from ringgossip.protocol.policy.quotas import charge_of
from ringgossip.wire.messages import Preview

PREVIEW_FROM: Final = 8 << 20  # bytes. A smaller file arrives soon enough after its save.
MAX_PREVIEWS: Final = 32  # that a reader holds, and that a shared folder offers
_LIFETIME: Final = 600.0  # seconds for which a reader awaits the signed record
_CHECK_INTERVAL: Final = 1.0


class Previews:
    """Offers this node's previews, and decides which of other nodes' to download and to keep."""

    limit: Final = MAX_PREVIEWS

    def __init__(self, context: Context, store: bytes) -> None:
        self._context = context
        self._store = store
        self._check_at = NEVER

    # --- as the author ----------------------------------------------------------------------------

    def record_of(self, draft: Draft, now: float) -> Record:
        """Return the preview of a draft. Raises `UsageError` if its name and metadata are too long."""
        context = self._context
        before = context.catalog.get(ArtifactKey(draft.kind, context.name, draft.name))
        return make_record(
            kind=draft.kind,
            origin=context.name,
            name=draft.name,
            sequence=1 if before is None else before.sequence + 1,
            stamp=0 if before is None else before.stamp,
            store=self._store,
            size=draft.size,
            chunk_size=draft.chunk_size,
            root=draft.root,
            metadata=draft.metadata,
            signer=context.me,
            cluster=context.cluster,
            sign=lambda _: NO_SIGNATURE,
            attrs=draft.attrs._replace(published_at=int(1000 * context.clock.wall(now))),
        )

    def offer(self, preview: Record) -> Out:
        """Serve a preview, and send it to its readers."""
        if self._context.catalog.unlisted(preview):
            return []  # Our certificate does not allow this name.
        self._context.inventory.previews[preview.key] = preview
        return self._send(preview, ended=False)

    def end(self, preview: Record, now: float) -> Out:
        """Stop serving a preview. Unless it has been published, its readers delete it."""
        context = self._context
        if context.inventory.previews.pop(preview.key, None) is None:
            return []
        out = [] if self._is_published(preview) else self._send(preview, ended=True)
        return out + context.serving.root_lost(preview.root, now)

    def _send(self, preview: Record, *, ended: bool) -> Out:
        rules = self._context.rules
        out: Out = []
        for peer in self._context.dialing.peers():
            reader = rules.reader(peer)
            may_read = reader is None or reader.may_read(*preview.key)
            if may_read and rules.is_wanted_by(peer, preview):
                out.append(Send(peer, Preview(preview.packed, ended), LINK))
        return out

    def _is_published(self, preview: Record) -> bool:
        newest = self._context.catalog.get(preview.key)
        return newest is not None and newest.root == preview.root and newest.sequence >= preview.sequence

    # --- as a reader ------------------------------------------------------------------------------

    def receive(self, message: Preview, sender: PeerId, now: float) -> Out:
        """Begin or end the download of a preview. Raises `PeerMisbehaved`."""
        context, transfer = self._context, self._context.transfer
        preview = unpack_record(message.record)
        certificate = context.catalog.certificate(sender)
        if certificate is None or preview.kind not in context.catalog.kinds:
            return []
        if signer_problem(preview, context.cluster, certificate) or not preview.is_preview:
            raise PeerMisbehaved(f"sent a preview of {preview.key.text} that is signed, or not its own")
        if message.ended:
            pull = transfer.pull_of(preview.root)
            return transfer.drop_preview(pull, now) if pull and pull.record == preview else []
        others = [pull.record for pull in transfer.previews()]
        if len(others) >= MAX_PREVIEWS or not self._is_welcome(preview, others):
            return []
        self._check_at = min(self._check_at, now + _CHECK_INTERVAL)
        return transfer.start_preview(preview, now)

    def _is_welcome(self, preview: Record, others: list[Record]) -> bool:
        """Return whether we would download this version for our own use, and may do so ahead of time."""
        context, rules = self._context, self._context.rules
        if KINDS[preview.kind].live or preview.origin == context.name or self._is_overtaken(preview):
            return False
        if context.inventory.with_content(preview.root):
            return False
        # The nodes of a zone or of a storage group divide such work, but not all of them get a preview.
        if rules.is_in_other_zone(preview.signer) or rules.storage_group is not None:
            return False
        if not rules.takes(preview) or not self._fits_quota(preview, others):
            return False
        return bool(context.wants.our_verdict(preview) and context.demand.may_receive(preview))

    def _is_overtaken(self, preview: Record) -> bool:
        newest = self._context.catalog.get(preview.key)
        return newest is not None and newest.sequence >= preview.sequence

    def _fits_quota(self, preview: Record, others: list[Record]) -> bool:
        """Previews are charged to no account, so all of them together must fit into what is left."""
        charge = sum(map(charge_of, [preview, *others]))
        return all(charge <= room for _, room in self._context.transfer.quotas.room_by_account(preview))

    def wake(self, now: float) -> Out:
        """Drop the previews that no download will take over."""
        context, transfer = self._context, self._context.transfer
        out: Out = []
        kept: list[Record] = []
        for pull in transfer.previews():
            preview = pull.record
            if self._is_overtaken(preview):
                is_awaited = transfer.is_content_wanted(preview)  # It waits for its turn.
            else:
                is_awaited = context.dialing.linked(preview.signer)
            if is_awaited and now < pull.started_at + _LIFETIME and self._fits_quota(preview, kept):
                kept.append(preview)
            else:
                out += transfer.drop_preview(pull, now)
        self._check_at = now + _CHECK_INTERVAL if kept else NEVER
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._check_at
