story: rule_read_rights
about: >-
  Rented machines may read only models, although they would take everything. Their games still reach the
  owner's nodes through crashes and a partition, and no rented machine gets another's games.
peers:
  - {count: 3, name: own, role: training}
  - {count: 4, name: rented, role: training, joined: true, ephemeral: true, reads: [models]}
copies: 2
seeds: [own-0, own-1]
network: {latency: {uniform: [0.002, 0.05]}, loss: 0.02}
workload:
  - publish: {by: own-0, kind: models, name: best.pth, size: 3 MB, at: 3, every: 15, until: 35}
  - publish: {by: {ephemeral: true}, kind: games, name: selfplay.db, size: 5 MB, at: 5, every: 12, until: 35, spread: 8}
faults:
  - crash: {at: 15, peer: rented-0, seconds: 5}
  - crash: {at: 18, peer: own-2, seconds: 8, machine: true}
  - partition: {at: 25, group: [own-1, rented-1], seconds: 10}
safety: 40
liveness: {within: 90}
promises:
  eventually: {L1: 60, L2: 60, L3: 80, target: 80, placed: 80}
  sometimes: [ArtifactCompleted]
