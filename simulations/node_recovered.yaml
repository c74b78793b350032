story: node_recovered
about: >-
  A disk fails all writes for a minute, so its node backs off. After a NODE_RECOVERED signal, the node catches
  up at once.
peers: 5
workload:
  - publish: {by: [0, 1], kind: models, name: best.pth, size: 2 MB, at: 9, every: 20, until: 40, changed: 0.5}
  - signal: {peers: 0, word: NODE_RECOVERED, node: 3, at: 71}
faults:
  - disk_trouble: {at: 6, peer: 3, seconds: 64}
safety: 72
liveness: {within: 60}
promises:
  eventually: {L1: 2, L2: 5, L3: 3}
  sometimes: [NodeRecovered, TransferStalled]
