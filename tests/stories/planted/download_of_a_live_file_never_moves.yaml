peers:
  - {name: a, want: [games]}
  - {name: p, want: [], share: [{kind: games}]}
workload:
  - {save: {at: 4, by: p, kind: games, name: one.db, size: 4 KiB, games: 1, every: 1, until: 60}}
faults:
  - {slow_disk: {at: 10, peer: a, sync: 2, seconds: 50}}
safety: 62
promises: {always: [files_advance], eventually: {guarantees: 120}}
