peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 8, size: 1100000}
  - save: {at: 15, by: b, kind: games, name: one.db, games: 1, delete_games: 3, then: VACUUM}
  - fill_disk: {at: 30, by: a, free: 300000, seconds: 60}
  - crash: {at: 95, by: a, seconds: 1}
  - give_back: {at: 105, by: b}
