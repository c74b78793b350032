peers:
  - {name: a, share: [{kind: games}]}
copies: 2
network: {latency: 0.1}
workload:
  - {save: {at: 42.03, by: a, kind: games, name: one.db, size: 4 KiB, games: 10}}
  - {delete: {at: 54.03, by: a, kind: games, name: one.db}}
  - {save: {at: 64.53, by: a, kind: games, name: one.db, size: 4 KiB, games: 12}}
safety: 100
