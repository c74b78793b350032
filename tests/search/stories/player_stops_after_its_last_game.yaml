peers:
  - {name: a, share: [{kind: games}]}
  - {name: b, deliver: [{kind: games}]}
workload:
  - save: {at: 4, by: a, kind: games, name: one.jsonl, games: 12}
  - save: {at: 10, by: a, kind: games, name: one.jsonl, games: 12}
  - give_back: {at: 10, by: a, only_stop: true, cleanly: true}
