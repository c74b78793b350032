peers:
  - {name: a}
  - {name: b, want: [games, models], ephemeral: true}
  - {name: c, want: [games, models], ephemeral: true}
copies: 2
network: {latency: 0.1}
workload:
  - {publish: {at: 7.0, by: a, kind: games, name: one.db, size: 4 KiB, games: 10}}
  - {publish: {at: 18.0, by: a, kind: games, name: one.db, size: 4 KiB, games: 10, begin_again: true}}
safety: 48
