"""The cache of descriptors."""

import os
from contextlib import closing
from pathlib import Path

from ringgossip.storage.files import places
from ringgossip.storage.files.disk import Handle, Signature
from ringgossip.storage.files.places import IDLE_SECONDS, OpenFiles, Place, PlaceKind


def test_only_idle_replicas_are_closed(monkeypatch) -> None:
    now = 0.0
    monkeypatch.setattr(places, "monotonic", lambda: now)

    def opened(kind: PlaceKind) -> tuple[Place, Handle]:
        place = Place(kind, Path(os.devnull), Signature(0, 0, 0, 0), b"", 0)
        return place, files.put(place, Handle(os.open(os.devnull, os.O_RDONLY)))

    with closing(OpenFiles()) as files:
        in_use, of_user, _ = map(opened, (PlaceKind.REPLICA, PlaceKind.USER, PlaceKind.REPLICA))
        now = IDLE_SECONDS
        files.get(in_use[0])
        new = opened(PlaceKind.REPLICA)
        assert len(files) == 3
        assert all(files.get(place) is handle for place, handle in (in_use, of_user, new))
