peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
  - {name: c, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 2, size: 200000}
  - fill_disk: {at: 20, by: c, seconds: 65}
