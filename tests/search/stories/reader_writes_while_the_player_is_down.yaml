peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - play: {at: 1, by: b, kind: games, name: one.db, games: 2, size: 200000, every: 7, until: 40}
  - crash: {at: 10, by: b, seconds: 20}
  - read: {at: 12, by: a, how: adding a column, times: 10}
