story: rule_disk
about: >-
  A disk fills beyond 70 % with little free space, and its node accepts no games or npz until usage is below
  60 %; models continue. Another disk falls below its free-space floor and accepts nothing.
peers:
  - {count: 4, role: training}
  - {count: 3, role: selfplay}
copies: 3
seeds: [training-2, selfplay-0]
network: {latency: {uniform: [0.002, 0.03]}, loss: 0.02}
workload:
  - publish: {by: selfplay-0, kind: games, name: selfplay.db, size: 1 MB, at: 5, every: 6, until: 60, changed: 0.5}
  - publish: {by: training-3, kind: models, name: best.pth, size: 3 MB, at: 6, every: 9, until: 60, changed: 0.5}
  - publish: {by: training-2, kind: npz, name: data.npz, size: 2 MB, at: 8, every: 9, until: 60}
  - fill: {peers: [training-0, training-1], at: 1, used: 0.5, free: 90 GB}
  - fill: {peers: training-0, at: 12, used: 0.75, free: 50 GB}
  - fill: {peers: training-0, at: 24, used: 0.66, free: 70 GB}
  - fill: {peers: training-0, at: 44, used: 0.58, free: 84 GB}
  - fill: {peers: training-1, at: 14, used: 0.99, free: 1 GB}
  - fill: {peers: training-1, at: 46, used: 0.5, free: 90 GB}
faults:
  - crash: {at: 30, peer: training-0, seconds: 4}
safety: 64
liveness: {within: 60}
promises:
  eventually: {L1: 30, L2: 20, L3: 40, target: 50}
  sometimes: [ReceivingChanged, PushRefused, ArtifactCompleted]
