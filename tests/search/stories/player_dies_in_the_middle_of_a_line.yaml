peers:
  - {name: a, share: [{kind: games}]}
  - {name: b, deliver: [{kind: games}]}
workload:
  - save: {at: 4, by: a, kind: games, name: one.jsonl, games: 4, how: and died}
