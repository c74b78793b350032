"""Check that a file of `torch.save` has each tensor that it names.

After Ctrl-C or an exception, `torch.save` closes its zip properly, without the remaining tensors.

Without a zip it writes five pickles, of which the fourth names the storages. Each storage then follows as its
length in 8 bytes, and its data. Pickles are read as opcodes, and never executed.
"""

import pickletools
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO
from typing import BinaryIO, Final

from ringgossip.content.kinds import Verdict, zips
from ringgossip.errors import ArtifactRefused

_MAX_INDEX_BYTES: Final = 4 << 20  # of the pickles: about 30,000 tensors
# What `torch.save` writes when it closes an archive, whatever came before.
_TRAILER: Final = {"version", ".data/serialization_id", "byteorder"}
_LEGACY_PICKLES: Final = 5
_ITEM_BYTES: Final = {"Double": 8, "Long": 8, "Float": 4, "Int": 4, "Half": 2, "BFloat16": 2, "Short": 2}


def check_archive(file: BinaryIO, size: int) -> Verdict:
    """Check the zip of torch 1.6 and later."""
    try:
        # All members are in one folder, which is named after the file.
        members = {member.name.partition("/")[2]: member for member in zips.read_directory(file, size)}
        index = members.get("data.pkl")
        pickled = zips.read_head(file, index, _MAX_INDEX_BYTES) if index and index.readable else b""
    except ArtifactRefused:
        return zips.check(file, size)
    if "version" in members and members.keys() <= _TRAILER:
        return Verdict.TRUNCATED
    return Verdict.whole_if(all(f"data/{key}" in members for key in _storage_keys(pickled)))


def _storage_keys(index: bytes) -> Iterator[str]:
    """Yield KEY of each persistent id `("storage", type, KEY, device, length)` that spells it out."""
    recent: deque[object] = deque(maxlen=4)
    with suppress(ValueError, DeprecationWarning):  # It is longer than what we have read, or no pickle.
        for opcode, argument, _ in pickletools.genops(index):
            if opcode.name == "BINPERSID" and recent:
                key = recent[0]  # Then came the device, the length, and the opcode that makes the tuple.
                if isinstance(key, str) and key.isdecimal():
                    yield key
            if opcode.name not in ("BINPUT", "LONG_BINPUT", "MEMOIZE", "FRAME"):
                recent.append(argument)


def check_legacy(file: BinaryIO, size: int) -> Verdict:
    """Check the format without a zip."""
    head = BytesIO(file.read(min(size, _MAX_INDEX_BYTES)))
    storages: dict[str, int] = {}
    try:
        for _ in range(_LEGACY_PICKLES):
            storages.update(_storages(head))
    except ValueError, DeprecationWarning:
        return Verdict.TRUNCATED if head.tell() == size else Verdict.UNKNOWN
    return Verdict.whole_if(size >= head.tell() + sum(8 + length for length in storages.values()))


def _storages(head: BytesIO) -> Iterator[tuple[str, int]]:
    """Yield (key, bytes) for each persistent id of the next pickle."""
    memo: dict[object, object] = {}
    recent: deque[object] = deque([None], maxlen=7)
    for opcode, argument, _ in pickletools.genops(head):
        match opcode.name, recent:
            case "BINPUT" | "LONG_BINPUT", _:
                memo[argument] = recent[-1]
            case "MEMOIZE", _:
                memo[len(memo)] = recent[-1]
            case "FRAME", _:
                pass
            case "STACK_GLOBAL", [*_, module, name]:
                recent.pop()
                recent[-1] = f"{module} {name}"
            case "BINGET" | "LONG_BINGET", _:
                recent.append(memo.get(argument))
            case "BINPERSID", ["storage", str(type_name), str(key), _, int(length), None, None]:
                yield (
                    key,
                    length * _ITEM_BYTES.get(type_name.removeprefix("torch ").removesuffix("Storage"), 1),
                )
            case _:
                recent.append(argument)
