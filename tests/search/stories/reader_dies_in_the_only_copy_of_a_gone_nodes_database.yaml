peers:
  - {name: a, command: start, share: [], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: []}
workload:
  - {play: {at: 2.24, by: b, kind: games, name: one.db, games: 2, size: 1400000, wal: true, pragma: wal_autocheckpoint=0, every: 4, until: 20}}
  - {lose_data: {at: 12.09, by: b}}
  - {read: {at: 16.54, by: a, how: and died, seconds: 0, times: 1}}
