"""Persist rotated gossip keys in the data folder.

The credentials folder may be read-only, so the keys that `enroll` wrote there are never changed.
The file's first line is the authority's signed rotation order, in hex; the rest is the key ring.
"""

from pathlib import Path

from ringgossip._base.log import log
from ringgossip.errors import CredentialsError, PeerMisbehaved, UsageError
from ringgossip.identity.files import PRIVATE, read_file, write_atomic
from ringgossip.identity.keyring import KeyOrder, KeyRing, key_id
from ringgossip.protocol.core import KeyStep, Signer

KEPT_KEYS = "gossip.keys"


def restore_keys(ring: KeyRing, folder: Path, signer: Signer) -> tuple[bytes, KeyStep]:
    """Load the persisted keys into `ring`; return the last rotation order and the step that it reached.

    A damaged file is logged and ignored, because other members will send the order again.
    """
    path = folder / KEPT_KEYS
    if not path.exists():
        return b"", KeyStep.END
    try:
        first, _, rest = read_file(path, secret=True, remedy="it is not used").decode("ascii").partition("\n")
        order = signer.read_key_order(bytes.fromhex(first))
        kept = KeyRing.parse(rest)
    except (CredentialsError, PeerMisbehaved, UsageError, ValueError) as error:
        log.warning("the gossip keys in %s cannot be read, other members will resend them: %s", path, error)
        return b"", KeyStep.END
    ring.take_over(kept)
    if ring.used != key_id(order.key):
        return order.packed, KeyStep.OPEN
    others = [name for name in ring.ids() if name != ring.used and ring.opens(name)]
    return order.packed, KeyStep.USE if others else KeyStep.END


def change_keys(ring: KeyRing, order: KeyOrder, step: KeyStep) -> None:
    """Apply one step of a key rotation. The next rotation may begin before this one has finished."""
    ring.make_room(order.key)
    name = ring.add(order.key)
    if step is not KeyStep.OPEN:
        ring.use(name)
    if step is KeyStep.END:
        ring.end_others()


def keep_keys(text: str, order: KeyOrder, folder: Path) -> None:
    """Atomically write `order` and the serialised key ring `text`. Raises `OSError`."""
    write_atomic(folder / KEPT_KEYS, f"{order.packed.hex()}\n{text}".encode(), PRIVATE)
