"""From the names that callers give to records, and from records to the artifacts that they get."""

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.node.results import artifact_of
from ringgossip.protocol.peer import PeerCore
from ringgossip.results import Artifact
from ringgossip.runtime.engine import Engine


def find_record(core: PeerCore, key: ArtifactKey) -> Record | None:
    """Return the newest record of an artifact. A folder's name may omit its trailing `/`."""
    return core.query.record(key) or core.query.record(key._replace(name=f"{key.name}/"))


def artifact_key(core: PeerCore, artifact: str) -> ArtifactKey:
    """Parse `kind/origin/name`, and add the `/` that a folder's name may omit."""
    key = ArtifactKey.parse(artifact, core.query.kinds)
    record = find_record(core, key)
    return key if record is None else record.key


def local_artifact(engine: Engine, record: Record) -> Artifact:
    """Describe a record. While a new version is downloading, the path is that of the previous version."""
    shown = engine.core.query.visible(record.key)
    path = None if shown is None else engine.store.path_of(shown)
    if path is not None:
        engine.store.disclose(record.key)
    return artifact_of(engine.core.query.artifact_view(record), None if path is None else str(path))
