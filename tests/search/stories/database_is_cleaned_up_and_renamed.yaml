peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 4}
  - save: {at: 10, by: b, kind: games, name: one.db, games: 2, delete_games: 3, then: VACUUM}
  - rename: {at: 20, by: b, kind: games, name: one.db}
