"""Find the path from which a trainer on this machine resumes after a rollback.

A rollback changes no file in a folder that is only shared, so the good model is in the data folder.
"""

from pathlib import Path, PurePosixPath

from ringgossip._base.text import names_text
from ringgossip.content.counted import may_be_companion
from ringgossip.content.record import Record
from ringgossip.content.shards import index_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.requests.answers import RolledBack
from ringgossip.runtime.engine import Engine


def resume_path(engine: Engine, answer: RolledBack) -> tuple[str | None, tuple[str, ...]]:
    """Return the path of the restored checkpoint, and a warning if some of its files are not there.

    The path is None if the checkpoint is no model, or if this node lacks it or the files that it skips.
    """
    if answer.record.kind != "models":
        return None, ()
    if answer.checkpoint == answer.record.name:
        file = _path_of(engine, answer.record)
        return None if file is None else str(file), ()

    def inside(record: Record) -> PurePosixPath:
        return PurePosixPath(record.name.removeprefix(answer.checkpoint))

    paths = {record: _path_of(engine, record) for record in _files_of(engine, answer)}
    # Choose the folder of the restored weights. An unchanged index is the user's file, beside the bad shards.
    restored = set(answer.restored)
    weights = max(paths, key=lambda record: (record in restored, record.size), default=answer.record)
    file = paths.get(weights)
    if file is None or file.parts[-len(inside(weights).parts) :] != inside(weights).parts:
        return None, ()
    folder = file.parents[len(inside(weights).parts) - 1]
    absent = sorted(record.name for record, path in paths.items() if path != folder / inside(record))
    if not absent:
        return str(folder), ()
    advice = "`ringgossip wait models NAME` prints the path of each"
    return str(folder), (f"{folder} lacks the right version of {names_text(absent)}: {advice}",)


def _path_of(engine: Engine, record: Record) -> Path | None:
    path = engine.store.path_of(record)
    if path is None or engine.store.gaps_of(record) is not None:
        return None
    engine.store.disclose(record.key)
    return path


def _files_of(engine: Engine, answer: RolledBack) -> list[Record]:
    """Return the current versions in a checkpoint's folder. The top folder may also have other models."""
    query = engine.core.query
    files = []
    for record in query.listed("models"):
        if is_bundle(record) or record != query.latest("models", record.name):
            continue
        if answer.checkpoint:
            belongs = record.name.startswith(answer.checkpoint)
        else:
            is_companion = "/" not in record.name and may_be_companion(record)
            belongs = is_companion or index_of(record.name) == index_of(answer.record.name)
        if belongs:
            files.append(record)
    return files
