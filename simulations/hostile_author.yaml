story: hostile_author
about: >-
  Self-play nodes may publish only games, but one republishes every model under its own name. No peer lists or
  downloads those, and the trainer's models keep replicating.
peers:
  - {count: 4, role: training, up: 20 MB/s, down: 40 MB/s}
  - {count: 3, role: selfplay, may: [games], up: 10 MB/s, down: 20 MB/s}
quick: 6
copies: 2
network: {carrier: pieces, latency: {uniform: [0.002, 0.03]}, loss: 0.01}
shuffle: true
workload:
  - publish: {by: training-0, kind: models, name: best.pth, size: 4 MB, at: 4, every: 15, until: 40, changed: 0.5}
  - publish: {by: selfplay-1, kind: games, name: selfplay.db, size: 1 MB, at: 5, every: 8, until: 30, changed: 0.3}
faults:
  - false_author: {at: 8, peer: selfplay-0, seconds: 30}
safety: 42
liveness: {within: 90}
promises:
  eventually: {L1: 60, L2: 60, L3: 80}
  sometimes: [ArtifactNotPermitted, ArtifactCompleted]
