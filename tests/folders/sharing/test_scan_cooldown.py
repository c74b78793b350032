"""A mirror pauses in proportion to what its scans usually take, and not to one that has hung."""

from types import SimpleNamespace

from ringgossip.config import ShareFolder
from ringgossip.folders.sharing import scans
from ringgossip.folders.sharing.interfaces import Follower


def test_one_hung_scan_does_not_delay_the_next_but_slow_ones_do(tmp_path, monkeypatch):
    durations = iter([1.0, 145.0, 1.0, 20.0, 20.0])
    time = SimpleNamespace(now=0.0)

    def scan(seen):
        time.now += next(durations)
        return {}, {}

    monkeypatch.setattr(scans.clock, "monotonic", lambda: time.now)
    attempts = SimpleNamespace(
        share=ShareFolder(kind="files", folder=tmp_path, mirror=True),
        scanner=SimpleNamespace(scan=scan, active_folders=[], latest_folders=lambda *_: []),
        settling=SimpleNamespace(seen={}),
    )
    whole = scans.WholeScans(attempts, Follower())
    assert [whole._scan().cooldown for _ in range(5)] == [10.0, 10.0, 10.0, 10.0, 200.0]
