peers:
  - {name: a, share: [{kind: games}], copies: 1}
  - {name: b, want: [games], copies: 1, bucket: {interval_seconds: 5}}
workload:
  - save: {at: 4, by: a, kind: games, name: one.db, games: 12}
  - save: {at: 15, by: a, kind: games, name: one.db, games: 12}
  - give_back: {at: 16, by: a}
  - give_back: {at: 30, by: b}
