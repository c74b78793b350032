story: revoked_node
about: >-
  A rented machine's credentials leak. The revocation reaches one side of a partition. After it heals, all
  peers reject that node and unlist what it published.
peers:
  - {count: 6, role: training, up: 20 MB/s, down: 40 MB/s}
  - {count: 2, role: selfplay, up: 10 MB/s, down: 20 MB/s}
quick: 6
copies: 2
network: {carrier: pieces, latency: {uniform: [0.002, 0.03]}, loss: 0.02}
shuffle: true
workload:
  - publish: {by: training-0, kind: models, name: best.pth, size: 4 MB, at: 4}
  - publish: {by: selfplay-0, kind: models, name: other.pth, size: 1 MB, at: 5, every: 8, until: 50, changed: 0.3}
  - retire: {peers: selfplay-0, by: training-1, at: 20}
  - publish: {by: training-0, kind: models, name: best.pth, size: 4 MB, at: 36, changed: 0.5}
faults:
  - partition: {at: 13, group: [0, 1], seconds: 15}
  - crash: {at: 19, peer: training-3, seconds: 12}
safety: 42
liveness: {within: 120}
promises:
  eventually: {L1: 90, L2: 60, L3: 110}
  sometimes: [NodeRetired, CertificateExpires, ArtifactCompleted]
