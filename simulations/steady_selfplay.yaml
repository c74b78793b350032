story: steady_selfplay
about: >-
  Normal operation without faults. Every self-play node publishes its games twice a minute, and a trainer
  publishes checkpoints.
peers:
  - {count: 40, role: selfplay, up: 20 MB/s, down: 50 MB/s}
  - {count: 2, role: training, up: 100 MB/s, down: 100 MB/s}
quick: 7
copies: 3
network: {carrier: fluid, latency: {lognormal: [0.01, 0.5]}, loss: 0.002}
workload:
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 1 MB, at: 5, every: 30, until: 90, changed: 0.2, spread: 30}
  - publish: {by: training-0, kind: models, name: best.pth, size: 20 MB, at: 20, every: 40, until: 90}
  - train: {peers: training-0, at: 10, seconds: 60}
safety: 100
liveness: {within: 60}
promises:
  always: [no_false_death]
  eventually: {L1: 10, L2: 5, L3: 40, quiet: 30}
  sometimes: [ArtifactCompleted]
  limits: {copy_seconds_90: 20, overhead: 0.1}
