peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - play: {at: 1, by: b, kind: games, name: one.db, games: 2, size: 1400000, wal: true, connected: true, every: 7, until: 25}
