peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - play: {at: 2.39, by: b, kind: games, name: one.db, games: 2, size: 1400000, wal: true, every: 4, until: 44}
  - read: {at: 19.78, by: a, how: adding a column, seconds: 3, times: 3}
  - lose_data: {at: 23.04, by: b}
