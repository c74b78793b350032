peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - play: {at: 1, by: b, kind: games, name: one.db, games: 2, size: 200000, wal: true, every: 4, until: 30}
  - read: {at: 10, by: a, how: setting WAL mode, seconds: 20}
  - read: {at: 11, by: a, how: adding a column, seconds: 3, times: 3}
