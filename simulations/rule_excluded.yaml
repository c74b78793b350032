story: rule_excluded
about: >-
  One node is excluded from all kinds, another from games only. Holders are chosen among the other nodes, and
  the copy target is still met.
peers:
  - {name: out, role: training}
  - {name: half, role: training}
  - {count: 2, role: training}
  - {count: 3, role: selfplay}
exclude: {out: all, half: [games]}
copies: 3
seeds: [training-0, selfplay-0]
network: {latency: {uniform: [0.002, 0.03]}, loss: 0.02}
workload:
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 1 MB, at: 5, spread: 8}
  - publish: {by: training-0, kind: models, name: best.pth, size: 3 MB, at: 8}
  - publish: {by: out, kind: npz, name: data.npz, size: 2 MB, at: 10}
safety: 25
liveness: {within: 60}
promises:
  eventually: {L1: 30, L2: 10, L3: 40, target: 50, placed: 40}
  sometimes: [ArtifactCompleted]
