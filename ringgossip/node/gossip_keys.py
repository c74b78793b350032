"""Keep the gossip keys as the authority's orders have changed them, in the data folder.

The credentials may lie where a peer can write nothing, so what `enroll` wrote there
stays as it is. A line is the order, as it came; the others are the key ring.
"""

from pathlib import Path

from ringgossip.errors import CredentialsError, PeerMisbehaved, UsageError
from ringgossip.identity.files import PRIVATE, read_file, write_whole
from ringgossip.identity.keyring import KeyOrder, KeyRing, key_id
from ringgossip.log import log
from ringgossip.protocol.core import KeyStep, Notary

KEPT_KEYS = "gossip.keys"


def restore_keys(ring: KeyRing, folder: Path, notary: Notary) -> tuple[bytes, KeyStep]:
    """Change a ring as it was changed before; return the last order, and the step that was taken.

    A file that is damaged is told and left out: other members give the order again.
    """
    path = folder / KEPT_KEYS
    if not path.exists():
        return b"", KeyStep.END
    try:
        first, _, rest = read_file(path, secret=True, remedy="it is not used").decode("ascii").partition("\n")
        order = notary.read_key_order(bytes.fromhex(first))
        kept = KeyRing.parse(rest)
    except (CredentialsError, PeerMisbehaved, UsageError, ValueError) as error:
        log.warning("the gossip keys in %s cannot be read, other members will tell them: %s", path, error)
        return b"", KeyStep.END
    ring.take_over(kept)
    if ring.used != key_id(order.key):
        return order.packed, KeyStep.OPEN
    others = [name for name in ring.ids() if name != ring.used and ring.opens(name)]
    return order.packed, KeyStep.USE if others else KeyStep.END


def change_keys(ring: KeyRing, order: KeyOrder, step: KeyStep) -> None:
    """Take one step of a change of keys; the next order may come before the last step of this one."""
    ring.make_room(order.key)
    name = ring.add(order.key)
    if step is not KeyStep.OPEN:
        ring.use(name)
    if step is KeyStep.END:
        ring.end_others()


def keep_keys(text: str, order: KeyOrder, folder: Path) -> None:
    """Write down a ring that was changed, as its `text`; raises `OSError`."""
    write_whole(folder / KEPT_KEYS, f"{order.packed.hex()}\n{text}".encode(), PRIVATE)
