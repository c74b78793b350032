"""Which deliveries share a batch."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ringgossip.config import DeliverRule, PeerConfig, ShareFolder
from ringgossip.folders.sharing import watcher
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import Order
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from tests.helpers.waiting import until_async


@pytest.mark.trio
async def test_small_files_go_together_but_large_ones_pointers_and_several_authors_of_a_path_do_not(
    nodes: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr("ringgossip.protocol.catalog.authorship.ALONE", 0.1)
    shared, out = tmp_path / "shared", tmp_path / "out"
    shared.mkdir()
    files = {f"{number}.bin": b"%d" % number for number in range(10)}
    files |= {"0.bin.old.bin": b"like a sidecar", "large.bin": bytes(2**21), "step.bin": b"s", "latest": b"l"}
    for name, content in files.items():
        (shared / name).write_bytes(content)
    rule = ShareFolder(kind="models", folder=shared, match="*.bin", settle_seconds=0)
    config = PeerConfig(
        cluster="ringrift",
        node="alice",
        data=tmp_path / "alice",
        credentials=nodes.alice,
        listen=Address("127.0.0.1", 0),
        share=(rule, replace(rule, match="latest", after="step.bin")),
        deliver=(DeliverRule(kind="models", folder=out),),
    )
    async with open_runtime_peer(config, embedded=False):
        await until_async(lambda: all((out / name).exists() for name in files))
    for number in range(10):
        (out / f"{number}.bin").unlink()

    batches, deliver_all = list[set[str]](), DeliveryFolder.deliver_all

    def note(folder: DeliveryFolder, orders: Sequence[Order]) -> list[bool | Exception]:
        batches.append({order.path for order in orders})
        return deliver_all(folder, orders)

    monkeypatch.setattr(DeliveryFolder, "deliver_all", note)
    # After a restart all slots are checked at once, and the pointer's target is already there.
    async with open_runtime_peer(config, embedded=False):
        await until_async(lambda: set().union(*batches) == set(files))
        await until_async(lambda: all((out / name).exists() for name in files))
    assert {path.name: path.read_bytes() for path in out.iterdir()} == files
    assert max(map(len, batches)) >= 4
    assert all(len(batch) == 1 for batch in batches if batch & {"large.bin", "latest"})
    assert not any({"0.bin", "0.bin.old.bin"} <= batch for batch in batches)
