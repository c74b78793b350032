peers:
  - {name: a, want: [games], keep: [{kind: games, newest: 1}]}
  - {name: b, want: [games], keep: [{kind: games, newest: 1}]}
  - {name: c, want: [games], keep: [{kind: games, newest: 1}]}
  - {name: p, want: [], share: [{kind: games}]}
workload:
  - {save: {at: 4, by: p, kind: games, name: "job-{n}.db", size: 4 KiB, games: 10, every: 3, until: 10}}
  - {replace: {at: 40, peers: p, seconds: 1}}
  - {change: {at: 50, peers: p, retention: [{kind: games, seconds: 86400}]}}
safety: 70
