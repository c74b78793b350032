"""The bucket: an object store or a folder that holds a copy of each version, for when all machines are gone.

Members with keys divide the work among themselves (`rules/key_holders.py`). For the core, the bucket is one
more holder, and `rules/contents.py` says what it has. All else that the core needs is listed in
`protocol/interfaces/bucket.py`.

| step | decides | acts |
|---|---|---|
| it answers, perhaps after retries, and is ours | `rules/access.py` | `marker.py`; `s3.py` or `folder.py` |
| its records are read | `rules/first_read.py`, `rules/discovery.py` | `index.py` |
| a version is uploaded | `rules/uploads.py`, `rules/claims.py` | `upload.py`, `patches.py` |
| one that no member has is fetched | `rules/fetches.py`, `rules/kept_versions.py` | `download.py` |
| objects are checked | `rules/audit.py`, `rules/verification.py` | `worker.py` |
| old versions are deleted | `rules/pruning.py`, `rules/prune_queue.py` | `prune.py` |

`rules/machine.py` connects the rules, which emit the jobs of `rules/jobs.py`. `driver.py` runs those in
threads. `layout.py` has the format, and `restore.py` is the script that reads it without ringgossip.
Which old versions of a database have games of their own is the subject of `games/collecting/ledger.py`.
"""

# The modules that `runtime/` and the other capabilities may import.
INTERFACE = (
    "driver",
    "rules.key_holders",
    "upload",
)
