"""Search the content of one file for tokens and keys, in bounded memory.

A token counts anywhere in a text, such as a job script with `ringgossip join TOKEN`, or that script's log. A
private key counts only if it is the whole file, or a whole value of a JSON object, because a corpus may quote
one. Of weights and other binary files, only the start is read.
"""

import codecs
import json
import pickletools
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from io import BytesIO
from typing import Final, NamedTuple

from ringgossip.content.kinds import zips
from ringgossip.content.kinds.formats import HEAD_BYTES as FORMAT_BYTES
from ringgossip.content.kinds.formats import format_of
from ringgossip.errors import ArtifactRefused
from ringgossip.storage.files.secret_scopes import Scope
from ringgossip.storage.files.sqlite_files import MAGIC
from ringgossip.storage.files.token_shapes import COMMON, MAX_MATCH_BYTES, OURS, find_token

HEAD_BYTES: Final = 64 << 10  # A private key with its chain of certificates has a few KiB.
_BLOCK_BYTES: Final = 1 << 20
_MAX_PICKLE_BYTES: Final = 4 << 20  # `training_args.bin` has about 5 KB.
_AS_ASCII: Final = bytes(byte if 0 < byte < 128 else ord(" ") for byte in range(256))
_WRAPPED_TOKEN: Final = re.compile(r"""["']?ringgossip\d+_[\w\s-]{100,}["']?""", re.ASCII)
_PEM_BLOCK: Final = re.compile(r"-----BEGIN [A-Z0-9 ]+-----.*?(-----END [A-Z0-9 ]+-----|\Z)", re.DOTALL)
_PRIVATE_KEY: Final = re.compile(r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY")
# What `openssl pkcs12` writes between the blocks.
_PEM_ATTRIBUTE: Final = re.compile(r"(Bag|Key) Attributes.*|(subject|issuer)=.*|\s+[\w. ]+:.*|\s*")

ReadAt = Callable[[int, int], bytes]  # (length, offset), as for `os.pread`
KeyTest = Callable[[str], bool]  # whether a line of text is one of our gossip keys


class Secret(NamedTuple):
    """A secret that a search has found."""

    reason: str  # why the file is not sent; it never quotes the secret
    offset: int = 0


def search(
    read: ReadAt,
    size: int,
    scope: Scope,
    is_gossip_key: KeyTest | None = None,
    parts: Sequence[range] | None = None,
) -> Secret | None:
    """Return a secret in a content of `size` bytes; None if it has none. Raises what `read` raises.

    With `parts`, a long text is searched only for the tokens that touch these ranges of its bytes.
    """
    if scope is Scope.ARGUMENTS:
        return _token_in(_pickled_text(read(min(size, _MAX_PICKLE_BYTES), 0)), 0, scope, is_end=True)
    head = read(min(size, HEAD_BYTES), 0)
    # Another program may append UTF-8 to such a log, so that is searched as it is, too.
    if _is_utf_16(head) and (secret := _search_utf_16(read, size, scope, is_gossip_key, parts)):
        return secret
    if scope is not Scope.LOG and _is_binary(head):
        return None
    if reason := _key_in(head, is_gossip_key):
        return Secret(reason)
    if size <= HEAD_BYTES:
        return _token_in(head, 0, scope, is_end=True)
    # Zeros begin both a raw tensor and a log that was cleared while its writer kept its offset.
    is_text = scope is Scope.LOG or not _is_blank(head)
    for part in [range(size)] if parts is None else parts:
        tail = b""
        for offset, block in _blocks(read, size, part):
            if not is_text and not _is_blank(block):
                if _is_binary(block.lstrip(b"\0")[:HEAD_BYTES]):
                    return None
                is_text = True
            text = tail + block
            if found := _token_in(text, offset - len(tail), scope, is_end=offset + len(block) == size):
                return found
            tail = text[-MAX_MATCH_BYTES:]
    return None


def search_bytes(content: bytes, scope: Scope, is_gossip_key: KeyTest | None = None) -> Secret | None:
    """Like `search`, for a content in memory."""
    return search(
        lambda length, offset: content[offset : offset + length], len(content), scope, is_gossip_key
    )


def _is_utf_16(head: bytes) -> bool:
    """Windows PowerShell writes scripts and logs like that. Raw weights may begin with the same mark."""
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with suppress(UnicodeError):
            codecs.getincrementaldecoder("utf-16")().decode(head)
            return True
    return False


def _search_utf_16(
    read: ReadAt, size: int, scope: Scope, is_gossip_key: KeyTest | None, parts: Sequence[range] | None
) -> Secret | None:
    """Search the low byte of each character. For ASCII, and so for every token, that is the character."""
    low = 0 if read(2, 0) == codecs.BOM_UTF16_LE else 1

    def read_narrow(length: int, offset: int) -> bytes:
        return read(2 * length, 2 * offset)[low::2].translate(_AS_ASCII)

    halves = None if parts is None else [range(part.start // 2, part.stop // 2 + 1) for part in parts]
    secret = search(read_narrow, size // 2, scope, is_gossip_key, halves)
    return None if secret is None else secret._replace(offset=2 * secret.offset)


def _blocks(read: ReadAt, size: int, part: range) -> Iterator[tuple[int, bytes]]:
    """Yield the offsets and bytes of a part, with enough on both sides for a token that crosses its edge."""
    offset = max(0, part.start - MAX_MATCH_BYTES)
    stop = min(size, part.stop + MAX_MATCH_BYTES)
    while offset < stop:
        end = min(stop, offset - offset % _BLOCK_BYTES + _BLOCK_BYTES)
        yield offset, read(end - offset, offset)
        offset = end


def _token_in(text: bytes, offset: int, scope: Scope, *, is_end: bool) -> Secret | None:
    found = find_token(text, OURS if scope is Scope.DATA else OURS + COMMON, is_end=is_end)
    if found is None:
        return None
    shape, start = found
    return Secret(f"it has {shape.what}", offset + start)


def _is_blank(content: bytes) -> bool:
    return content == bytes(len(content))


def _is_binary(head: bytes) -> bool:
    """A zero byte alone does not show that: a log may have some. And weights may have a long text header."""
    if b"\0" not in head:
        return False
    found = format_of(head[:FORMAT_BYTES], "")
    if head.startswith(MAGIC) or (found is not None and found.is_checkpoint):
        return True
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head)  # It may end inside a character.
    except UnicodeDecodeError:
        return True
    return False


# --- files that are a key -------------------------------------------------------------------------


def _key_in(head: bytes, is_gossip_key: KeyTest | None) -> str:
    """Return which key a file with this start is, as a reason not to send it; empty if it is none."""
    text = head.decode("utf-8-sig", errors="replace").strip()
    if _WRAPPED_TOKEN.fullmatch(text):
        return f"it has {OURS[0].what}"
    if _PRIVATE_KEY.search(text) and any(map(_is_private_key, [text, *_json_strings(text)])):
        return "it is a private key"
    if is_gossip_key is not None and is_gossip_key(text.partition("\n")[0].strip()):
        return "it holds this cluster's gossip keys"
    return ""


def _is_private_key(text: str) -> bool:
    between_blocks = _PEM_BLOCK.sub("\n", text).splitlines()
    return bool(_PRIVATE_KEY.search(text)) and all(map(_PEM_ATTRIBUTE.fullmatch, between_blocks))


def _json_strings(text: str) -> list[str]:
    """Return the string values of all objects in a JSON text, such as the key of a service account."""
    objects: list[dict[str, object]] = []
    with suppress(ValueError, RecursionError):
        json.loads(text, object_hook=objects.append)
        return [value for found in objects for value in found.values() if isinstance(value, str)]
    return []


# --- pickles --------------------------------------------------------------------------------------


def _pickled_text(content: bytes) -> bytes:
    """Return a file of `torch.save` or `pickle`, followed by its strings, one a line. Nothing is executed.

    In the file itself, the opcode after a string may be a letter, which would make a token too long.
    """
    pickled = BytesIO(content)
    with suppress(ArtifactRefused):
        for member in zips.read_directory(pickled, len(content)):
            if member.name.endswith("data.pkl") and member.readable:
                pickled = BytesIO(zips.read_head(pickled, member, _MAX_PICKLE_BYTES))
                break
    pickled.seek(0)
    lines = [content]
    with suppress(ValueError, DeprecationWarning):
        while True:  # Without a zip, `torch.save` writes several pickles. The end raises `ValueError`.
            for _, argument, _ in pickletools.genops(pickled):
                if isinstance(argument, str):
                    lines.append(argument.encode(errors="replace"))
    return b"\n".join([*lines, b""])
