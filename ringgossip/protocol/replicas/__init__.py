"""Replica management: what this peer holds, who else holds it, repair of missing copies, and eviction.

Nothing here does I/O. A state machine gets the monotonic time as `now`, and returns `Out`: a list of effects,
such as messages to send and files to delete, which a driver carries out. One with timers has `next_wakeup`,
which says when to call its `wake`.

Each package imports only those above it in this list:

- `holdings/`: Who holds what?
- `assignment/`: Which nodes should download a version?
- `removal/`: When may this node delete a copy?
- `history/`: What becomes of an expired, overwritten or deleted file?
- `redundancy/`: Are there enough copies, and who makes another?

Read the table in `holdings/claims.py` first. It names each reason to keep a copy, and each removal that may
override it, with the scenario.

| question | where |
|---|---|
| May this removal override a copy's claims, and is its cause true? | `removal/guard.py` |
| Has a later version all that an earlier one had? | `content/descent.py` |
| Is a copy thin? When is it completed? | `holdings/inventory.py`; `assignment/local_demand.py` |
| Has a version ended? | `holdings/ended_versions.py` |
| When does an author end a name? | `protocol/catalog/retention_rules.py` |
| Which copies does repair count, and who may get another? | `assignment/copy_counts.py` |
| How many other copies do a stop, a drain or an eviction need? | `holdings/required_copies.py` |
| What is beyond a limit of `keep:`? May it be evicted? | `removal/keep_limits.py`; `removal/eviction.py` |
| Who relieves a keeper whose disk is full? | `removal/rebalancing.py` |
| Who has an older version? | `holdings/older_version_lookup.py` |

Two modules keep what a shared folder has replaced or ended, for up to a week. Together they are the history
of `docs/reference/version-history.md`. A version that the first no longer protects passes to the second.

- `checkpoints/rules/copies/undo_copies.py` keeps one step back for models, of any size, until new data needs
  the room. Such a version has a claim, and is announced and served.
- `history/trash.py` keeps the versions without a claim, of every kind but games, within one budget. They are
  outside the inventory, until `history/trash_queries.py` puts one back on request.

`history/limits.py` has the limits of both, and `history/order.py` chooses the saves that go. The store keeps
both as deltas: `history/stored_form.py` says which versions may be, `storage/upkeep/packing.py` converts
them, and `storage/holdings/history.py` reads them.
"""
