peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
  - {name: c, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 3}
  - terminate: {at: 10, by: b}
  - join: {at: 11, by: c}
  - give_back: {at: 12, by: a, only_stop: true, cleanly: true}
