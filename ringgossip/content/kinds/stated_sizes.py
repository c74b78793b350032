"""Read how long a file says it is, for `numpy.save` and for `torch.save` without a zip.

The latter writes five pickles, of which the fourth names the storages. Each storage then follows as its
length in 8 bytes, and its data. The pickles are read as opcodes, and never executed.
"""

import pickletools
from collections import deque
from collections.abc import Iterator
from io import BytesIO
from typing import BinaryIO, Final

from ringgossip.content.kinds.npz import needed_bytes
from ringgossip.errors import ArtifactRefused

_NUMPY: Final = b"\x93NUMPY"
_TORCH: Final = b"\x80\x02\x8a\x0a" + 0x1950A86A20F9469CFC6C.to_bytes(10, "little")
_TORCH_PICKLES: Final = 5
_MAX_HEAD_BYTES: Final = 4 << 20
_ITEM_BYTES: Final = {"Double": 8, "Long": 8, "Float": 4, "Int": 4, "Half": 2, "BFloat16": 2, "Short": 2}


def stated_size(file: BinaryIO) -> int:
    """Return a lower bound of the size of the whole file; 0 if its header does not give one."""
    file.seek(0)
    head = file.read(len(_TORCH))
    if not head.startswith((_NUMPY, _TORCH)):
        return 0
    head += file.read(_MAX_HEAD_BYTES)
    try:
        return needed_bytes(head)[0] if head.startswith(_NUMPY) else _torch_size(BytesIO(head))
    except (ArtifactRefused, ValueError, DeprecationWarning):
        return 0


def _torch_size(head: BytesIO) -> int:
    storages: dict[str, int] = {}
    for _ in range(_TORCH_PICKLES):
        storages.update(_storages(head))
    return head.tell() + sum(8 + size for size in storages.values())


def _storages(head: BytesIO) -> Iterator[tuple[str, int]]:
    """Yield (key, bytes) for each persistent id of the next pickle."""
    memo: dict[object, object] = {}
    recent: deque[object] = deque([None], maxlen=7)
    for opcode, argument, _ in pickletools.genops(head):
        match opcode.name, recent:
            case "BINPUT" | "LONG_BINPUT", _:
                memo[argument] = recent[-1]
            case "BINGET" | "LONG_BINGET", _:
                recent.append(memo.get(argument))
            case "BINPERSID", ["storage", str(type_name), str(key), _, int(length), None, None]:
                yield (
                    key,
                    length * _ITEM_BYTES.get(type_name.removeprefix("torch ").removesuffix("Storage"), 1),
                )
            case _:
                recent.append(argument)
