# seed: 700174
# guarantee: a trainer reads each game once, or `status` says why not
# fault: games delivered twice
# cause: a log is copied and truncated twice within about a second, and then stays empty. Both `two.jsonl` and
#   `two.jsonl.1` have their games in `two.jsonl.2`, but in `folders/sharing/successors.py` a file stands for at
#   most one name. So the old version of `two.jsonl` stays delivered until that file gets another game.
peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - {save: {at: 19.69, by: b, kind: games, name: two.jsonl, games: 2}}
  - {rotate: {at: 20.69, by: b, kind: games, name: two.jsonl, games: 1, how: truncating}}
  - {save: {at: 20.79, by: b, kind: games, name: two.jsonl, games: 2}}
  - {rotate: {at: 21.79, by: b, kind: games, name: two.jsonl, games: 1, how: truncating}}
