peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 5}
  - save: {at: 20, by: b, kind: games, name: one.db, games: 3, delete_games: 3}
  - save: {at: 40, by: b, kind: games, name: one.db, games: 4, delete_games: 3}
  - save: {at: 50, by: b, kind: games, name: one.db, games: 4, delete_games: 4}
