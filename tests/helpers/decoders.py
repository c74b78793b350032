"""A table of all decoders of untrusted input, used by a quick test and by the fuzzer.

python -m tests.helpers.decoders record -max_total_time=600    (with atheris installed)

Each decoder takes bytes and may raise only its declared exception.
"""

import base64
import contextlib
import gzip
import hashlib
import io
import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

GOLDEN = Path(__file__).parent.parent / "wire" / "golden.json"


class Decoder(NamedTuple):
    """A decoding function, the exception that it may raise, and valid sample inputs."""

    read: Callable[[bytes], object]
    refuses_with: type[Exception]
    samples: tuple[bytes, ...]


def decoders(folder: Path) -> dict[str, Decoder]:
    """Return the table. A cluster authority is created in the empty `folder`."""
    from ringgossip.api.event_messages import unpack_event
    from ringgossip.bucket import layout, patches
    from ringgossip.content import chunks, sidecars
    from ringgossip.content.folders import Entry, Listing, read_listing
    from ringgossip.content.manifest import changed_page, page_changes
    from ringgossip.content.record import ArtifactKey, unpack_record
    from ringgossip.errors import ArtifactRefused, PeerMisbehaved, UsageError
    from ringgossip.identity import Address
    from ringgossip.identity.authority import create_cluster, enroll, order_gossip_key
    from ringgossip.identity.certificate import (
        AuthorityCertificate,
        Grant,
        NodeCertificate,
        pack_rights,
        unpack_rights,
    )
    from ringgossip.identity.credentials import Credentials, is_known, server_name
    from ringgossip.identity.extension import Extension
    from ringgossip.identity.keyring import KeyOrder, KeyRing
    from ringgossip.identity.readers import Reader
    from ringgossip.identity.renewals import Renewals
    from ringgossip.identity.tokens import join, make_token, read_token
    from ringgossip.protocol.membership.node_metadata import read_meta
    from ringgossip.weights import floats
    from ringgossip.wire.codec import FrameReader, decode, pack_frame
    from ringgossip.wire.control import pack, unpack, unpack_error
    from tests.helpers.artifacts import Origin, manifest_of
    from tests.helpers.member_network import metadata_of

    authority = create_cluster(folder / "authority", "ringrift")
    token = make_token(folder / "authority", seeds=("10.0.0.1:7946",), reads=("models",))
    alice = Credentials.load(enroll(folder / "authority", "alice", reads=("models",)))
    joined = join(token, folder / "joined")
    record = Origin().record(manifest_of(3), metadata={"board_type": "hex8", "games": 3, "quality": 0.5})
    entries = (Entry("a/b", 5000, True), Entry("c"), Entry("d", target="a/b"), Entry("e", is_folder=True))
    listing = Listing(entries, 4096)
    page = bytes(range(256)) * 4
    chunk = memoryview(b"weights " * 1000)
    text = token.text()
    said = text.removeprefix("ringgossip1_")
    token_body = base64.urlsafe_b64decode(said + "=" * (-len(said) % 4))[6:]

    def read_frames(data: bytes) -> None:
        reader = FrameReader(4096)
        while data:
            room = reader.writable()
            count = min(len(room), len(data))
            room[:count], data = data[:count], data[count:]
            reader.received(count)
            while reader.next_frame() is not None:
                pass

    def read_token_body(data: bytes) -> object:
        """Wrap arbitrary bytes in a valid length and checksum, to reach the token's body parser."""
        head = (len(data) % 65536).to_bytes(2, "big") + hashlib.sha256(data).digest()[:4]
        return read_token("ringgossip1_" + base64.urlsafe_b64encode(head + data).decode().rstrip("="))

    def read_reader(data: bytes) -> object:
        """Decode read rights and apply them, as a server does for every request."""
        reader = Reader("rented", unpack_rights(data))
        return reader.may_read("models", "alice", "prod-1/"), reader.may_use_deltas("models", "alice")

    def as_text(read: Callable[[str], object]) -> Callable[[bytes], object]:
        return lambda data: read(data.decode("utf-8", "replace"))

    patch = io.BytesIO()
    with contextlib.closing(patches.PatchWriter(patch, len(chunk))) as writer:
        writer.add(0, bytes(chunk), patches.page_digests(chunk), b"")

    def read_patch(data: bytes) -> object:
        return list(patches.read_patch(io.BytesIO(data), len(chunk)))

    found = {
        "bucket key": Decoder(
            as_text(layout.RecordObject.parse),
            PeerMisbehaved,
            (
                layout.RecordObject(
                    record.key.hash, 7, record.root, layout.ObjectFormat.PATCH, "0" * 16
                ).key.encode(),
            ),
        ),
        "bucket record": Decoder(
            layout.unpack_description,
            PeerMisbehaved,
            (layout.Description(record, alice.certificate.der, (3, 5), 96, 10).pack(),),
        ),
        "bucket patch": Decoder(read_patch, PeerMisbehaved, (patch.getvalue(),)),
        "bucket patch's pages": Decoder(
            lambda data: read_patch(gzip.compress(data, 0)),
            PeerMisbehaved,
            (gzip.decompress(patch.getvalue()),),
        ),
        "message": Decoder(
            decode, PeerMisbehaved, tuple(map(bytes.fromhex, json.loads(GOLDEN.read_text()).values()))
        ),
        "frames": Decoder(read_frames, PeerMisbehaved, (pack_frame(b"one") + pack_frame(b"x" * 3000),)),
        "node metadata": Decoder(read_meta, PeerMisbehaved, (metadata_of("alice").packed,)),
        "record": Decoder(lambda data: unpack_record(data).metadata, PeerMisbehaved, (record.packed,)),
        "certificate": Decoder(NodeCertificate.parse, PeerMisbehaved, (alice.certificate.der, joined.der)),
        "grant": Decoder(Grant.parse, PeerMisbehaved, (token.grant.der,)),
        "authority": Decoder(AuthorityCertificate.parse, PeerMisbehaved, (authority.der,)),
        "key order": Decoder(
            lambda data: KeyOrder.read(data, "ringrift", lambda signature, signed: True),
            PeerMisbehaved,
            (order_gossip_key(folder / "authority").packed,),
        ),
        "token extension": Decoder(
            lambda data: Extension.read(data, "ringrift", lambda signature, signed: True),
            PeerMisbehaved,
            (Extension.sign("ringrift", "token-abcdefgh", 2**31, alice.sign).packed,),
        ),
        "renewal list": Decoder(
            lambda data: Renewals.read(data, "ringrift", lambda signature, signed: True),
            PeerMisbehaved,
            (Renewals.sign("ringrift", 2**30, "alice", {"token-abcdefgh": 2**31}, alice.sign).packed,),
        ),
        "token": Decoder(as_text(read_token), UsageError, (text.encode(),)),
        "token's body": Decoder(read_token_body, UsageError, (token_body,)),
        "gossip keys": Decoder(as_text(KeyRing.parse), UsageError, (alice.gossip_keys.text().encode(),)),
        "rights": Decoder(unpack_rights, PeerMisbehaved, (pack_rights(("games", "models:draft-*")),)),
        "read rights": Decoder(read_reader, PeerMisbehaved, (pack_rights(("npz", "models:p*d-*")),)),
        "server name": Decoder(
            as_text(lambda name: is_known(name, alice.name_key, 0.0)),
            PeerMisbehaved,
            (server_name(alice.name_key, 0.0).encode(),),
        ),
        "address": Decoder(as_text(Address.parse), UsageError, (b"10.0.0.1:7946", b"[::1]:1", b"host:65535")),
        "artifact": Decoder(as_text(ArtifactKey.parse), UsageError, (record.key.text.encode(),)),
        "changes of a page": Decoder(
            lambda data: changed_page(page, data), PeerMisbehaved, (page_changes(page, page[::-1]),)
        ),
        "folder": Decoder(
            lambda data: read_listing(data, listing.size, 4096), ArtifactRefused, (listing.packed,)
        ),
        "sidecars": Decoder(sidecars.unpack, ArtifactRefused, (sidecars.pack({".a": b"1", ".b.json": b""}),)),
        "control line": Decoder(
            lambda data: (unpack_error(unpack(data)), unpack_event(unpack(data))),
            PeerMisbehaved,
            (
                pack({"kind": "UsageError", "text": "no"}),
                pack({"event": "PeerLeft", "name": "alice"}),
            ),
        ),
    }
    found |= _tree_decoders()
    frame = chunks.compress(chunk)
    found["compressed chunk"] = Decoder(
        lambda data: chunks.decompress(memoryview(data), len(chunk)), PeerMisbehaved, (frame,)
    )
    noise = memoryview(hashlib.shake_128().digest(len(chunk)))
    changed = bytes(byte ^ (at % 9 == 0) for at, byte in enumerate(noise))
    layouts = floats.Layout(2, 1), floats.Layout(4, 0)
    found["floats"] = Decoder(
        lambda data: floats.decode(memoryview(data), len(chunk), lambda _: noise),
        PeerMisbehaved,
        tuple(floats.pack(changed, mode, layout, noise) for mode in floats.Mode for layout in layouts),
    )
    return found


def _tree_decoders() -> dict[str, Decoder]:
    """Random bytes would hardly pass gzip's checksum, so two rows take the text inside."""
    from ringgossip.errors import ArtifactRefused
    from ringgossip.trees.rules import format as trees

    part = trees.Part(0, 1, "ab" * 32)
    ref = trees.PageRef(part, "a", 3)
    entries = [
        trees.Entry("a", "f", part.root, 5, pack=0),
        trees.Entry("b/c", "l", "a"),
        trees.Entry("d", "d"),
    ]
    index = trees.Index(7, 1, (ref,), {0: trees.PackRef(part, 5, 5, 1)}, (("large", 3),))
    page, packed = trees.encode_page(entries), trees.encode_index(index._replace(earlier=index))
    return {
        "tree's gzip": Decoder(trees.decode_index, ArtifactRefused, (packed,)),
        "tree's index": Decoder(
            lambda text: trees.decode_index(gzip.compress(text)), ArtifactRefused, (gzip.decompress(packed),)
        ),
        "tree's page": Decoder(
            lambda text: trees.check_page(gzip.compress(text), ref), ArtifactRefused, (gzip.decompress(page),)
        ),
    }


@contextlib.contextmanager
def _corpus(samples: tuple[bytes, ...]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        for number, sample in enumerate(samples):
            (Path(folder) / str(number)).write_bytes(sample)
        yield folder


def main() -> None:
    """Fuzz one decoder until timeout or failure; further arguments go to libFuzzer."""
    import atheris  # type: ignore[import-not-found]

    with atheris.instrument_imports(include=["ringgossip"]), tempfile.TemporaryDirectory() as folder:
        decoder = decoders(Path(folder))[sys.argv[1]]

    def once(data: bytes) -> Any:
        with contextlib.suppress(decoder.refuses_with):
            decoder.read(data)

    with _corpus(decoder.samples) as corpus:
        atheris.Setup([sys.argv[0], "-timeout=5", *sys.argv[2:], corpus], once)
        atheris.Fuzz()


if __name__ == "__main__":
    main()
