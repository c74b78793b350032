"""Games: each finished game reaches the trainers once, whatever becomes of its file or its player.

| when | decides | acts |
|---|---|---|
| `collect:` merges all games into one database | | `collector.py`, `collecting/merging.py` |
| a program deletes games from its database | `rules/deleted_games/` | `comparing.py`, `extracting.py` |
| a file is renamed or rotated | `rules/successors.py` | `leaving/renamed_games.py` |
| a file is moved away or deleted | | `leaving/departures.py`, `leaving/unsent_writes.py` |
| the bucket must not lose games that were deleted | | `collecting/ledger.py` |
| hosts have copies of one file, with `dedupe` | `rules/copies.py`, `rules/turns.py` | `dedupe/` |
| a player comes back without its data folder | `rules/delivery/heirs.py` | `succession/` |
| readers follow the decision about that player | `rules/delivery/replaced.py` | `delivered_games.py` |
| it publishes its files again under a new name | `rules/delivery/twins.py` | |
| a reader has written to the last copy | | `stand_ins.py`, `written_links.py` |

`live/` makes and sends the versions of a database. A shared folder calls `shared_games.py`, and a delivery
folder `delivered_games.py`. The core sees `rules/deleted_games/` through `protocol/interfaces/games.py`. No
other capability imports this package.
"""
