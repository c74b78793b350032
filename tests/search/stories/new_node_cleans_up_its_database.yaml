peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 6}
  - lose_data: {at: 12, by: b, seconds: 3}
  - save: {at: 13, by: b, kind: games, name: one.db, games: 1, delete_games: 3, then: VACUUM}
