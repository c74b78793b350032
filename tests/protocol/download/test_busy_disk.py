"""A live file is superseded while its download waits for a busy disk."""

import pytest

from ringgossip.content.record import EPOCH, VersionAttributes
from ringgossip.events import TransferStalled
from ringgossip.protocol.core import Emit
from ringgossip.wire.messages import GetChunks, GetPages, Interest, NoChunks
from tests.helpers.artifacts import manifest_of, peer
from tests.helpers.puller import Puller

AUTHOR = peer(1)


def busy(**settings):
    puller = Puller(**settings)
    puller.link(AUTHOR)
    puller.held_up = []
    return puller


def manifest(sequence, name="games.db", chunks=2):
    return manifest_of(chunks, f"{name} {sequence}")


def publish(puller, sequence, name="games.db", kind="games", **fields):
    fields.setdefault("attrs", VersionAttributes(anchor=1))
    record = puller.origin.record(manifest(sequence, name), name, kind, sequence=sequence, **fields)
    puller.want(record, AUTHOR)
    return record


def decline(puller, kind):
    request = puller.sent(kind)[-1].message
    puller.hear(AUTHOR, NoChunks(request.request, request.root, (), "not here"))


def running(puller):
    return [pull.record for pull in puller.transfer.pulls()]


def test_download_moves_to_the_newest_version_and_has_it_kept():
    puller = busy()
    *_, newest = (publish(puller, sequence) for sequence in (1, 2, 3))
    puller.catch_up()
    assert running(puller) == [newest]
    assert [send.message for send in puller.sent(Interest)] == [Interest(newest.root, True)]
    assert [send.message.root for send in puller.sent(GetPages)] == [newest.root]


@pytest.mark.parametrize("seed", range(8))
def test_download_keeps_its_turn_once_when_its_version_is_gone(seed):
    puller = busy(seed=seed, active=1)
    publish(puller, 1)
    for number in range(20):
        publish(puller, 1, f"{number}.db")
    puller.catch_up()
    puller.give_pages(manifest(1))
    second = publish(puller, 2)
    decline(puller, GetChunks)
    assert running(puller) == [second]
    assert puller.pull.has_moved
    publish(puller, 3)
    decline(puller, GetPages)
    assert not puller.pull.has_moved  # The next turn was drawn from the queue.


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param({"attrs": VersionAttributes(offloaded=True)}, {}, id="offloaded"),
        pytest.param({}, {"metadata": {EPOCH: 2}}, id="recreated"),
        pytest.param({"metadata": {"games_total": 9}}, {"metadata": {"games_total": 1}}, id="fewer games"),
        pytest.param(*[{"name": "best.pth", "kind": "models"}] * 2, id="finished file"),
        pytest.param(
            *[{"kind": "files", "attrs": VersionAttributes(anchor=1, partners=b"x")}] * 2, id="part of a save"
        ),
    ],
)
def test_download_stays_with_a_version_that_the_next_does_not_continue(first, second):
    puller = busy()
    record = publish(puller, 1, **first)
    publish(puller, 2, **second)
    puller.catch_up()
    assert running(puller) == [record]


@pytest.mark.parametrize("reason", ["requested", "predecessor", "begun"])
def test_download_stays_with_a_version_that_is_needed_or_begun(reason):
    puller = busy()
    record = publish(puller, 1)
    if reason == "requested":
        puller.requested.add(record)
    elif reason == "predecessor":
        puller.inventory.as_predecessors[record] = None
    else:
        puller.manifests[record.root] = manifest(1)
    publish(puller, 2)
    puller.catch_up()
    assert running(puller) == [record]


def test_long_wait_for_the_disk_is_no_stall_of_the_holder():
    puller = busy()
    publish(puller, 1)
    puller.wake(100.0)
    puller.catch_up()
    puller.wake(106.0)
    events = [effect.event for effect in puller.log if isinstance(effect, Emit)]
    assert not any(isinstance(event, TransferStalled) for event in events)


def test_progress_names_the_disk_for_running_and_queued_downloads():
    puller = busy(active=1)
    records = [publish(puller, 1, name) for name in ("a.db", "b.db")]
    progress = puller.transfer.progress
    assert all("disk" in progress.progress_of(record.key, 0.0) for record in records)
    puller.catch_up()
    assert not any("disk" in progress.progress_of(record.key, 0.0) for record in records)


def test_linked_holder_that_lacks_the_version_is_not_called_unreachable():
    puller = busy()
    record = publish(puller, 1)
    puller.catch_up()
    decline(puller, GetPages)
    text = puller.transfer.progress.progress_of(record.key, 0.0)
    assert "not offered by 01" in text and "reachable" not in text
