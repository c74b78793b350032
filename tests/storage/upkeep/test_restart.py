"""A restart calls `stat` on every file and reads none."""

from pathlib import Path

import pytest

from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.index import manifests, tables
from tests.helpers.release_cases import at_release
from tests.helpers.stores import manifest_of, record_of


@pytest.mark.slow
@pytest.mark.parametrize("files", [1000, *at_release(20_000)])
def test_restart_hashes_no_unchanged_file(tmp_path: Path, files: int) -> None:
    folder = tmp_path / "shared"
    folder.mkdir()
    with Store.open(tmp_path / "data") as store:
        number = store.restored.store
        rows = []
        for stored in range(files):
            path = folder / f"{stored}.bin"
            path.touch()
            # The indexed content differs from the file's, so hashing the file would change the root.
            manifest = manifest_of(b"%d" % stored)
            signature = Signature.of(path.stat())
            record = record_of(manifest, path.name, store=number)
            source = tables.SourceRow(signature.pack(), manifest.root, {}, ())
            rows.append((manifest, tables.HoldingRow(record, "user", str(path), signature, False), source))

        def write(database: manifests.sqlite3.Connection) -> None:
            for manifest, row, source in rows:
                manifests.put(database, manifest)
                tables.put_holding(database, row)
                tables.put_source(database, "models", row.path, source)

        store.index.ask(write)
    with Store.open(tmp_path / "data") as store:
        assert len(store.restored.holdings) == files
        for manifest, row, _ in rows[:: files // 1000]:
            prepared = store.prepare("models", Path(row.path), row.record.name)
            assert not prepared.read and prepared.root == manifest.root
            store.discard(prepared)
        assert len(store._holdings.files) <= 256
