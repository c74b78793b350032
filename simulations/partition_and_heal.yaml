story: partition_and_heal
about: The cluster is partitioned and both sides keep publishing. After the partition heals, they converge.
peers: 12
quick: 6
workload:
  - publish: {by: all, kind: models, name: best.pth, size: 3 MB, at: 4, every: 25, until: 70, changed: 0.3, spread: 10}
faults:
  - partition: {at: 15, group: [0, 1, 2], seconds: 60}
  - partition: {at: 35, group: [0, 4], one_way: true, seconds: 20}
safety: 60
liveness: {within: 90}
promises:
  eventually: {L1: 40, L2: 40, L3: 80, quiet: 90}
  sometimes: [PeerLost, PeerRecovered, ArtifactConflict]
