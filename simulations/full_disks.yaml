story: full_disks
about: >-
  One disk is too small for the published data, two fail for a while, and two lose writes in a power failure.
  The other nodes are not held up.
peers:
  - {count: 5, role: selfplay, want: all, name: roomy}
  - {count: 1, role: coordinator, disk_capacity: 6 MB, name: small}
quick: 6
workload:
  - publish: {by: [0, 1, 2], kind: models, name: best.pth, size: 4 MB, at: 5, spread: 10}
  - publish: {by: 0, kind: npz, name: data.npz, size: 6 MB, at: 15}
faults:
  - disk_trouble: {at: 8, peer: 3, seconds: 20}
  - disk_trouble: {at: 12, peer: 4, reason: input or output error, seconds: 10}
  - torn_writes: {at: 16, peer: 1, seconds: 4}
  - lost_writes: {at: 18, peer: 2, lying: 8, seconds: 12}
safety: 40
liveness: {within: 150}
promises:
  eventually: {L1: 120, L2: 60, L3: 140}
  sometimes: [TransferStalled, disk_trouble]
