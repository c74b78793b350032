"""The versions that we hold. A `StoredFile` is one file or folder that stores a content."""

from collections.abc import Callable

from ringgossip.content.record import Record
from ringgossip.storage.holdings.copies import LocalCopies
from ringgossip.storage.holdings.damage import Damage
from ringgossip.storage.holdings.reader import Reader
from ringgossip.storage.holdings.table import StoredFiles
from ringgossip.storage.holdings.undisclosed import UndisclosedCopies
from ringgossip.storage.holdings.whole_copies import WholeCopies
from ringgossip.storage.index.connection import Index
from ringgossip.storage.layout import Layout
from ringgossip.weights.frame_files import FrameFiles


class Holdings:
    """Wires the parts together; each part uses only those before it."""

    def __init__(
        self,
        *,
        layout: Layout,
        index: Index,
        undisclosed: UndisclosedCopies,
        stores_densely: bool,
        on_problem: Callable[[str], None],
        on_lost: Callable[[Record, str], None],
    ) -> None:
        self.table = StoredFiles()
        self.copies = LocalCopies(table=self.table, layout=layout, index=index, on_problem=on_problem)
        self.damage = Damage(table=self.table, copies=self.copies, on_lost=on_lost)
        self.reader = Reader(table=self.table, copies=self.copies, damage=self.damage)
        self.whole_copies = WholeCopies()
        self.frames = FrameFiles(layout.data / "frames")
        self.on_loan: dict[bytes, set[str]] = {}  # see `upkeep/loans.py`; changed only under `renaming`
        self.undisclosed = undisclosed
        self.stores_densely = stores_densely  # Holes cost room on this disk: see `files/dense.py`.
        # Shortcuts to what most of the store needs.
        self.layout = layout
        self.index = index
        self.files = self.copies.files
        self.history = self.copies.history
        self.manifests = self.copies.manifests
        self.old_folders = self.copies.old_folders
        self.links = self.copies.links
        self.renaming = self.copies.renaming

    def close(self) -> None:
        self.files.close()
        self.frames.clear()
