story: rule_limits
about: >-
  One node may send 1 MB/s and another may receive 500 KB/s, well below their bandwidth. The send limit
  changes at run time. Throttling causes no suspicions.
peers:
  - {name: careful, role: training, send_limit: 1 MB/s, up: 20 MB/s, down: 40 MB/s}
  - {name: slow, role: training, receive_limit: 500 KB/s, up: 20 MB/s, down: 40 MB/s}
  - {count: 4, role: training, up: 20 MB/s, down: 40 MB/s}
copies: 2
seeds: [training-0, training-1]
network: {carrier: pieces, latency: {uniform: [0.002, 0.03]}}
workload:
  - publish: {by: careful, kind: models, name: best.pth, size: 20 MB, at: 5}
  - publish: {by: careful, kind: npz, name: data.npz, size: 30 MB, at: 6}
  - publish: {by: training-0, kind: games, name: selfplay.db, size: 10 MB, at: 10}
  - change: {peers: careful, at: 20, send_limit: 300 KB/s}
  - change: {peers: careful, at: 60, send_limit: 2 MB/s}
safety: 80
liveness: {within: 150}
promises:
  always: [no_false_death]
  eventually: {L1: 130, L2: 10, L3: 140}
  sometimes: [ArtifactCompleted, copied_from_third]
  limits: {false_suspicions: 0}
