"""Files in the layout of torch's distributed checkpoints."""

import pickle

from tests.helpers.mirrors.mirror_run import Run, write

SHARDS = ("__0_0.distcp", "__1_0.distcp")
METADATA = pickle.dumps([{"relative_path": shard, "offset": 0, "length": 50} for shard in SHARDS])


async def save_shards(run: Run, shards=SHARDS, size=100) -> None:
    await run.save(*(f"last/{shard}" for shard in shards), size=size, rest=8)
    await write(run, "last/.metadata", METADATA)


def sizes(run: Run, pattern: str) -> list[int]:
    return [path.stat().st_size - len(b"weights") for path in run.b.inbox.glob(f"models/{pattern}")]
