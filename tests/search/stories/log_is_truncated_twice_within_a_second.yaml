peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - {save: {at: 19.69, by: b, kind: games, name: two.jsonl, games: 2}}
  - {rotate: {at: 20.69, by: b, kind: games, name: two.jsonl, games: 1, how: truncating}}
  - {save: {at: 20.79, by: b, kind: games, name: two.jsonl, games: 2}}
  - {rotate: {at: 21.79, by: b, kind: games, name: two.jsonl, games: 1, how: truncating}}
