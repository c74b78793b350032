"""Checkpoints: send the files of a save together, follow their deletion, and hand workers the newest.

| a checkpoint's way | where |
|---|---|
| a mirror groups its changes into saves | `rules/mirror/saves.py` |
| a save waits until it is complete | `rules/mirror/schedule.py`, `rules/mirror/unfinished_models.py` |
| or the program commits it | `rules/commits.py`, `commits/folder.py` |
| meanwhile, its large files travel as previews | `mirror_previews.py`, `previews.py` |
| the newest of its series gets the next turn | `content/series.py`, `protocol/download/turns.py` |
| a reader waits for the files of the job's other machines | `content/steps.py` |
| `wait --after` returns it | `rules/following.py`, `node/delivery/next_checkpoint.py` |
| its path stays unchanged while the worker loads it | `version_folders.py` |
| `top` shows that the reader has it | `rules/shown.py`, `protocol/status/run.py` |
| the trainer deletes it, and that spreads | `rules/mirror/mirror.py`, `rules/mirror/replacing.py` |
| holders drop it once they have a successor | `protocol/replicas/removal/last_checkpoint.py` |
| an inbox also fetches what was rotated away | `folders/rules/delivery/inbox.py`, `missed.py` |

`folders/` publishes and delivers the files, and `weights/` encodes them as deltas.
"""
