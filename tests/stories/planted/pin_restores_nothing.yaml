peers:
  - {name: a, want: [], retention: [{kind: models, match: step-*, newest: 2, authors: all}, {kind: games, match: '*.db', seconds: 40, versions: 1}], keep: [{kind: games, newest: 1}]}
  - {name: b, want: [games, models]}
  - {name: c, want: [games, models], collect: true, keep: [{kind: games, newest: 1}]}
copies: 1
network: {latency: 0.002}
workload:
  - {publish: {at: 7.0, by: a, kind: models, name: step-2, size: 4 KiB}}
  - {publish: {at: 11.0, by: a, kind: models, name: step-3, size: 4 KiB}}
  - {publish: {at: 25.0, by: a, kind: models, name: step-4, size: 4 KiB}}
  - {pin: {at: 37.0, by: a, kind: models, name: step-4, origin: a}}
  - {rollback: {at: 41.0, by: a, name: step-4, back: 1}}
  - {drain: {at: 86.53, peers: c, seconds: 15, destroy: true}}
faults:
  - {wall_clock: {at: 15.0, peer: a, by: -20}}
safety: 103
