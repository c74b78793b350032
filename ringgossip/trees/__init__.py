"""Trees: the small files, symlinks and empty folders of a mirrored data set travel as one signed version.

As in restic, an *index* names *pages* of entries and immutable *packs* of bytes. These parts are ordinary
artifacts, so the core copies, repairs and uploads them, and never sees a small file.

A tree takes only what is plain: small, closed, at rest, whole and without a secret. Any other file is a
*single*: `folders/` publishes, refuses or delivers it as in a share, until it is deleted.

| a file's way | decides | acts |
|---|---|---|
| an event or a sweep shows a change | | `sending/scanner.py` |
| it goes singly | `rules/singles.py` | `sending/single_scans.py`, `sending/folder.py` |
| the folder is quiet; a deletion counts | `rules/changes.py`, `rules/deletions.py` | `sending/mirror.py` |
| it is checked and packed | `rules/packs.py` | `sending/reading.py`, `sending/versions.py` |
| the parts are signed, and dead ones end | `rules/tree.py` | `sending/own_parts.py` |
| a reader loads the pages | `rules/format.py` | `known.py`, `parts.py` |
| it chooses the author of a path | `rules/offers.py` | `delivery/planning.py` |
| the path is ours, or the user's | `rules/verdicts.py` | `delivery/disk.py` |
| it is staged, and put in place | | `delivery/placing.py`, `delivery/folder.py` |

`ledgers.py` has what each side stores, and `files.py` finds one file for `wait`, `versions` and `rollback`.
"""

# The modules that other capabilities may import.
INTERFACE = ()
