story: withdraw_and_retire
about: >-
  A checkpoint is withdrawn during a partition and published again. A rented machine is terminated and its
  name is retired. No peer lists the withdrawn or retired artifacts, and no file is deleted.
peers:
  - {count: 7, role: training, up: 20 MB/s, down: 40 MB/s}
  - {count: 3, role: selfplay, up: 10 MB/s, down: 20 MB/s}
quick: 6
copies: 2
network: {carrier: pieces, latency: {uniform: [0.002, 0.03]}, loss: 0.02}
shuffle: true
workload:
  - publish: {by: training-0, kind: models, name: best.pth, size: 4 MB, at: 4}
  - publish: {by: selfplay-0, kind: games, name: selfplay.db, size: 1 MB, at: 5, every: 8, until: 20, changed: 0.3}
  - publish: {by: training-1, kind: npz, name: data.npz, size: 8 MB, at: 12}
  - withdraw: {by: training-0, kind: models, name: best.pth, at: 14}
  - withdraw: {by: training-1, kind: npz, name: data.npz, at: 12.3}
  - terminate: {peers: selfplay-0, at: 24}
  - retire: {peers: selfplay-0, by: training-1, at: 30}
  - publish: {by: training-0, kind: models, name: best.pth, size: 4 MB, at: 36, changed: 0.5}
faults:
  - partition: {at: 13, group: [0, 1], seconds: 12}
  - crash: {at: 15, peer: training-1, seconds: 6}
safety: 42
liveness: {within: 120}
promises:
  eventually: {L1: 90, L2: 60, L3: 110}
  sometimes: [ArtifactWithdrawn, NodeRetired, ArtifactCompleted]
