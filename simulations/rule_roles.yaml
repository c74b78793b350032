story: rule_roles
about: >-
  A self-play node becomes a trainer and catches up on all kinds, a trainer becomes a self-play node, and a
  third node becomes ephemeral and switches to write-through. A node gets more weight while it trains.
peers:
  - {count: 3, role: training, up: 20 MB/s, down: 40 MB/s}
  - {count: 4, role: selfplay, up: 20 MB/s, down: 40 MB/s}
copies: 2
seeds: [training-0, selfplay-0]
network: {carrier: pieces, latency: {uniform: [0.002, 0.03]}, loss: 0.02}
workload:
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 1 MB, at: 5, every: 12, until: 50, changed: 0.4, spread: 6}
  - publish: {by: training-0, kind: models, name: best.pth, size: 4 MB, at: 8, every: 16, until: 50, changed: 0.5}
  - train: {peers: training-0, at: 10, seconds: 20}
  - change: {peers: selfplay-1, at: 20, role: training}
  - change: {peers: training-2, at: 24, role: selfplay}
  - change: {peers: selfplay-2, at: 28, ephemeral: true}
safety: 55
liveness: {within: 60}
promises:
  eventually: {L1: 30, L2: 10, L3: 40, target: 50}
  sometimes: [ArtifactCompleted, CopyConfirmed]
  limits: {copies_lost_with_machines: 0}
