peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
  - {name: c, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 2}
  - save: {at: 1, by: c, kind: games, name: one.db, games: 2}
  - give_back: {at: 8, by: b, only_stop: true, cleanly: true}
  - give_back: {at: 110, by: c, only_stop: true, cleanly: true}
  - retire_gone: {at: 125, by: a, seconds: 20}
  - gc: {at: 127, by: a, force: true}
