"""Keep tokens and keys from being published: the check that each file passes before it is signed."""

from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.errors import ArtifactRefused
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.secret_files import secret_at
from ringgossip.storage.files.secret_scopes import secret_scope
from ringgossip.storage.published.prepared import Prepared
from ringgossip.storage.published.reading import Evidence

_MAX_WITHHELD: Final = 10_000


class IsSecret(ArtifactRefused):
    """The file has a token, or is a private key. The rest of its save is sent without it."""

    def __init__(self, source: Path, reason: str) -> None:
        super().__init__(f"{source} is never sent: {reason}")
        self.reason = reason


class SecretCheck:
    """Checks single files. A folder's listing leaves its secrets out. Thread-safe; methods block."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._withheld: dict[tuple[str, str], None] = {}  # by kind and name
        self._lock = Lock()
        self._are_listed_versions_searched = False

    def before_reading(self, kind: str, name: str, source: Path, readable: Path) -> None:
        """Raise `IsSecret` if a withheld file still has a secret.

        A withheld log goes on growing. Without this, each new line would cost a snapshot of all of it.
        """
        if (kind, name) not in self._withheld:
            return
        if reason := secret_at(readable, secret_scope(kind, name, source), self._engine.is_gossip_key):
            raise IsSecret(source, reason)
        with self._lock:
            self._withheld.pop((kind, name), None)

    def after_reading(self, prepared: Prepared, source: Path, listed_root: bytes | None) -> None:
        """Discard `prepared` and raise, if it has a secret or cannot be searched.

        `listed_root` is the root of our listed version of that name.
        """
        if prepared.evidence is Evidence.SNAPSHOT or prepared.name.endswith("/"):
            return
        store = self._engine.store
        scope = secret_scope(prepared.kind, prepared.name, source)
        try:
            secret = store.secret_in(prepared, scope, self._engine.is_gossip_key, self._searched(listed_root))
            if secret is not None:
                with self._lock:
                    put_newest(self._withheld, (prepared.kind, prepared.name), None, _MAX_WITHHELD)
                raise IsSecret(source, secret.reason)
        except BaseException:
            store.discard(prepared)
            raise

    def _searched(self, listed_root: bytes | None) -> bytes | None:
        """Return that root, unless `sent_secrets.py` has yet to search what an earlier release has listed."""
        if listed_root is not None and not self._are_listed_versions_searched:
            if self._engine.store.may_have_sent_secrets():
                return None
            self._are_listed_versions_searched = True
        return listed_root
