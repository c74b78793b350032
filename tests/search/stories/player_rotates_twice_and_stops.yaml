peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 3}
  - rename: {at: 8, by: b, kind: games, name: one.db, to: first.db}
  - save: {at: 8, by: b, kind: games, name: one.db, games: 5}
  - save: {at: 20, by: b, kind: games, name: one.db, games: 1, delete_games: 3}
  - rename: {at: 20, by: b, kind: games, name: one.db, to: second.db}
  - give_back: {at: 20.1, by: b, only_stop: true, cleanly: true}
