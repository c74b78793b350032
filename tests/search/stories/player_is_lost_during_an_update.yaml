# The trainer's unfinished download is a second copy of the database, and must not stay on a short disk.
peers:
  - {name: a, command: start, bandwidth: {receive_bytes_per_second: 200000}, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
  - {name: c, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - {play: {at: 2.12, by: b, kind: games, name: one.db, games: 2, size: 200000, wal: true, every: 4, until: 44}}
  - {play: {at: 2.59, by: c, kind: games, name: one.db, games: 2, size: 1400000, wal: true, connected: true, every: 7, until: 47}}
  - {replace: {at: 17.06, by: c}}
  - {fill_disk: {at: 27.32, by: a, free: 300000, seconds: 65}}

