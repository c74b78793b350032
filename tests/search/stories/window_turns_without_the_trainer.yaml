peers:
  - {name: a, command: start, deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}]}
workload:
  - save: {at: 1, by: b, kind: games, name: one.db, games: 4}
  - play: {at: 10, by: b, kind: games, name: one.db, games: 2, delete_games: 2, every: 8, until: 70}
  - crash: {at: 8, by: a, seconds: 70}
