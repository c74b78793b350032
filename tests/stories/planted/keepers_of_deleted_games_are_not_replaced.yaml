peers:
  - {name: a, want: [games], keep: [{kind: games, newest: 1}]}
  - {name: b, want: [games], keep: [{kind: games, newest: 1}]}
  - {name: c, want: [games], keep: [{kind: games, newest: 1}]}
  - {name: p, want: [], share: [{kind: games}]}
settings:
  membership: {probe_interval: 4, probe_timeout: 1, suspicion_alpha: 1.25, suspicion_beta: 2}
  replicas: {evict_interval: 6, pledge: 25, grace: 10}
  rules: {interval: 15, repair_after_seconds: 0}
workload:
  - {save: {at: 4, by: p, kind: games, name: old.db, size: 4 KiB, games: 50}}
  - {save: {at: 10, by: p, kind: games, name: old.db, size: 4 KiB, delete_games: 40}}
  - {save: {at: 16, by: p, kind: games, name: new.db, size: 4 KiB, games: 10}}
  - {terminate: {at: 50, peers: p, notice: 10}}
  - {terminate: {at: 70, peers: b}}
  - {terminate: {at: 150, peers: c}}
safety: 155
