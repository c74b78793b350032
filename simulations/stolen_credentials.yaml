story: stolen_credentials
about: >-
  A member uses a trainer's stolen credentials to publish its model with the highest possible sequence. The
  trainer is enrolled again, the old credentials are revoked, and the model's next version reaches every peer.
peers:
  - {count: 5, role: training, up: 20 MB/s, down: 40 MB/s}
  - {count: 3, role: selfplay, up: 10 MB/s, down: 20 MB/s}
quick: 7
copies: 2
network: {carrier: pieces, latency: {uniform: [0.002, 0.03]}, loss: 0.01}
shuffle: true
workload:
  - publish: {by: training-0, kind: models, name: best.pth, size: 4 MB, at: 4}
  - enroll: {peers: training-0, at: 20}
  - retire: {peers: training-0, by: training-1, at: 24}
  - publish: {by: training-0, kind: models, name: best.pth, size: 4 MB, at: 34, changed: 0.5}
faults:
  - false_author: {at: 10, peer: selfplay-0, other: training-0, seconds: 20}
safety: 42
liveness: {within: 120}
promises:
  eventually: {L1: 90, L2: 60, L3: 110}
  sometimes: [NodeRetired, ArtifactCompleted, false_author]
