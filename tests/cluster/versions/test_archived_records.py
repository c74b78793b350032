"""Archived records between real peers."""

import sqlite3
import time
from contextlib import closing
from pathlib import Path

from ringgossip.content.record import VersionAttributes, make_record
from ringgossip.identity.authority import enroll
from ringgossip.identity.credentials import Credentials
from ringgossip.storage.index import tables
from tests.helpers.cluster import Cluster, Node, everywhere
from tests.helpers.deliveries import arrives, publish
from tests.helpers.waiting import TIMEOUT, until

COUNT = 1000  # a full batch, which is archived at once
# A peer that archives without delay, and logs it.
HASTY = """
import sys
from ringgossip.cli import main
from ringgossip.protocol.catalog import ended_records

ended_records._DELAY, stored = 0.1, ended_records.Archiving.on_records_stored
ended_records.Archiving.on_records_stored = lambda *args: (
    stored(*args), print("archived", file=sys.stderr, flush=True)
)
if __name__ == "__main__":
    sys.exit(main())
"""


def index_of(node: Node) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(Path(node.keys["data"]) / "index.db"))


def write_ended(node: Node, author: Credentials, count: int, sequence: int, withdrawn: bool = True) -> None:
    with index_of(node) as database, database:
        tables.put_certificate(database, author.certificate.der)
        for number in range(count):
            record = make_record(
                kind="models", origin=author.name, name=f"{number}.pth", sequence=sequence, stamp=4,
                store=bytes(8), size=10, chunk_size=65536, root=bytes(32), metadata={}, withdrawn=withdrawn,
                signer=author.certificate.peer_id, cluster=author.cluster, sign=author.sign,
                attrs=VersionAttributes(1000 * int(time.time())),
            )  # fmt: skip
            tables.put_record(database, record)


def known(node: Node) -> int:
    return len(node.client.artifacts(unlisted=True))


def test_newcomer_gets_listed_and_archived_records(cluster: Cluster, tmp_path: Path) -> None:
    """The listed records come first, followed by an empty `Records`."""
    ours, other = cluster.node("ours"), cluster.node("other")
    gone = Credentials.load(enroll(cluster.authority, "gone", tmp_path / "gone"))
    ours.start().stop()
    write_ended(ours, gone, COUNT, sequence=5)
    write_ended(ours, gone, 1, sequence=6, withdrawn=False)
    (tmp_path / "hasty.py").write_text(HASTY)
    ours.start(program=(str(tmp_path / "hasty.py"),))
    until(lambda: ours.logs("archived"))
    other.start()
    until(lambda: other.counter("records_admitted") == COUNT)
    assert other.counter("protocol_errors") == ours.counter("protocol_errors") == 0


def test_archive_is_served_and_its_names_continue(cluster: Cluster, tmp_path: Path) -> None:
    ours, other = cluster.node("ours"), cluster.node("other")
    gone = Credentials.load(enroll(cluster.authority, "gone", tmp_path / "gone"))
    ours.start().stop()
    write_ended(ours, gone, COUNT, sequence=5)
    ours.start()
    other.start()
    until(lambda: known(other) == COUNT)
    ours.stop()
    with index_of(ours) as database:
        assert tables.records(database) == ()

    # The digests agree, and a name continues above an archived record of another author.
    ours.start()
    cluster.meet(ours, other)
    (tmp_path / "7.pth").write_bytes(b"weights")
    published = ours.client.publish("models", tmp_path / "7.pth", timeout=TIMEOUT).artifact
    assert published.sequence == 6
    everywhere((other,), published)
    assert ours.counter("records_admitted") == 1 and other.counter("protocol_errors") == 0


def test_delivered_file_goes_although_its_record_was_archived_meanwhile(
    cluster: Cluster, tmp_path: Path
) -> None:
    program = tmp_path / "hasty.py"
    program.write_text(HASTY)
    author, node, folder = cluster.node("author"), cluster.node("node"), tmp_path / "delivered"
    rules = [{"kind": "models", "folder": str(folder)}]
    author.start()
    node.start(deliver=rules)
    publish(author, "m.pth", "weights")
    arrives(folder / "m.pth", "weights")
    node.stop()
    node.start(program=(str(program),), deliver=[])
    publish(author, "m.pth", "brief", expires=1)
    until(lambda: node.logs("archived"))
    node.stop()
    assert (folder / "m.pth").exists()
    node.start(deliver=rules)
    until(lambda: not (folder / "m.pth").exists())
