"""Checkpoints: send the files of a save together, follow their deletion, and hand workers the newest.

| a checkpoint's way | where |
|---|---|
| a mirror groups the changes of its scans into saves | `observed_folder.py`, `rules/mirror/saves.py` |
| a save waits until it is complete | `rules/mirror/schedule.py`, `rules/checkpoint_folders.py` |
| or the program commits it | `rules/commits.py`, `commits/folder.py` |
| meanwhile, its large files travel as previews | `mirror_previews.py`, `rules/copies/previews.py` |
| it is checked, and its records name each other | `truncated_models.py`, `rules/save_manifests.py` |
| it gets its place in a series | `rules/catalog/positions.py`, `rules/catalog/series.py` |
| the newest of that series gets the next turn | `rules/copies/turns.py` |
| a reader's folder gets all its files at once | `rules/delivery/saves.py`, `rules/delivery/steps.py` |
| `wait --after` returns it | `rules/following.py`, `workers/next_checkpoint.py` |
| its path stays unchanged while the worker loads it | `workers/version_folders.py` |
| `top` shows that the reader has it | `rules/shown.py`, `workers/readers.py`, `rules/catalog/run.py` |
| the trainer deletes it, and that spreads | `rules/mirror/mirror.py`, `deletions.py` |
| but only once a later one replaces it | `rules/mirror/replacing.py`, `rules/mirror/deletion_policy.py` |
| holders drop it once they have a successor | `rules/copies/last_checkpoint.py` |
| or keep it for one `rollback` | `rules/copies/undo_copies.py` |
| an inbox also fetches what was rotated away | `rules/delivery/inbox.py`, `workers/missed.py` |
| a restarted job sets a broken step aside | `rules/mirror/resuming.py`, `resuming/own_steps.py` |

`folders/` scans, publishes and delivers the files, and `weights/` encodes them as deltas. The core sees these
rules through `rules/machines.py`. Only `trees/` builds on this package.
"""

# The modules that other capabilities may import.
INTERFACE = ("observed_folder", "previews", "rules.tombstones")
