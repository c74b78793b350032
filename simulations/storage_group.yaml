story: storage_group
about: >-
  Three nodes share a disk. One downloads each artifact and the others expose its file; when it dies, another
  takes over. The shared disk counts as one copy.
peers:
  - {name: nfs-0, role: training, storage_group: nfs, up: 20 MB/s, down: 40 MB/s}
  - {name: nfs-1, role: training, storage_group: nfs, up: 20 MB/s, down: 40 MB/s}
  - {name: nfs-2, role: training, storage_group: nfs, up: 20 MB/s, down: 40 MB/s}
  - {count: 2, role: training, up: 20 MB/s, down: 40 MB/s}
  - {count: 4, role: selfplay, up: 10 MB/s, down: 20 MB/s}
quick: 7
copies: 3
seeds: [training-0, selfplay-0]
network: {carrier: pieces, latency: {uniform: [0.002, 0.03]}, loss: 0.01}
shuffle: true
workload:
  - publish: {by: training-0, kind: models, name: best.pth, size: 5 MB, at: 6, every: 20, until: 30, changed: 0.3}
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 1 MB, at: 7, spread: 10}
  - publish: {by: nfs-1, kind: npz, name: data.npz, size: 3 MB, at: 9}
faults:
  - crash: {at: 12, peer: nfs-0, seconds: 60}
  - pause: {at: 20, peer: nfs-2, seconds: 4}
safety: 80
liveness: {within: 150}
promises:
  eventually: {L1: 120, L2: 60, L3: 140}
  sometimes: [ArtifactShown, PeerLost]
