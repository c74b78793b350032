story: anything
about: Five peers and random faults of every kind, chosen by the seed. Meant to be run with thousands of seeds.
peers:
  - {count: 5, role: selfplay, want: all, name: peer, up: 20 MB/s, down: 40 MB/s}
network: {carrier: pieces, latency: {uniform: [0.0005, 0.02]}, loss: 0.01}
shuffle: true
workload:
  - publish: {by: all, kind: models, name: best.pth, size: 16 MB, at: 3, every: 12, until: 38, changed: 0.4, spread: 10}
  - publish: {by: [0, 3], kind: games, name: selfplay.db, size: 1 MB, at: 5, every: 9, until: 38, changed: 0.2, spread: 5}
  - publish: {by: 1, kind: models, name: copy.pth, same_as: best.pth, at: 8, every: 15, until: 38, spread: 5}
swarm: {most: 12, start: 2, end: 38}
safety: 40
liveness: {within: 180, core: 0.6}
promises:
  eventually: {L1: 150, L2: 120, L3: 170, quiet: 180}
  sometimes: [PeerLost, PeerRecovered, resumed_transfer]
