peers:
  - {name: a, want: [games, models], share: [{kind: games}, {kind: models}]}
  - {name: b, want: [games], collect: true}
  - {name: c, want: [games, models]}
  - {name: d, want: [games, models]}
copies: 2
network: {latency: 0.002}
workload:
  - {save: {at: 37.56, by: a, kind: games, name: one.db, size: 4 KiB, games: 30}}
  - {save: {at: 40.06, by: a, kind: games, name: one.db, size: 4 KiB, games: 30, begin_again: true}}
  - {replace: {at: 68.06, peers: b, seconds: 8}}
safety: 86
