story: rule_retention
about: >-
  Some nodes keep only the two newest artifacts of each kind. They evict what enough other nodes have pledged
  to keep, never the last copy, and do not download it again.
peers:
  - {count: 3, role: training, keep_newest: 2}
  - {count: 4, role: training, name: archive}
copies: 2
seeds: [archive-0, training-0]
network: {latency: {uniform: [0.002, 0.03]}, loss: 0.02}
workload:
  - publish: {by: archive-0, kind: models, name: a.pth, size: 1 MB, at: 5}
  - publish: {by: archive-0, kind: models, name: b.pth, size: 1 MB, at: 7}
  - publish: {by: archive-1, kind: models, name: c.pth, size: 1 MB, at: 9}
  - publish: {by: training-0, kind: models, name: d.pth, size: 1 MB, at: 11}
  - publish: {by: archive-1, kind: npz, name: e.npz, size: 1 MB, at: 13, every: 20, until: 100}
faults:
  - crash: {at: 90, peer: training-1, seconds: 10}
safety: 220
liveness: {within: 120}
promises:
  eventually: {L1: 60, L2: 20, L3: 100}
  sometimes: [ArtifactEvicted]
