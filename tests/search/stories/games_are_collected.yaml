peers:
  - {name: a, share: [{kind: games}]}
  - {name: b, deliver: [{kind: games}], collect: true}
workload:
  - save: {at: 1, by: a, kind: games, name: one.db, games: 3}
