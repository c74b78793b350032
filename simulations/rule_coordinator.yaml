story: rule_coordinator
about: >-
  A coordinator receives nothing by default. One with an external disk receives only the kinds in its
  `receive:` list.
peers:
  - {name: head, role: coordinator}
  - {name: archive, role: coordinator, receive: [games, npz]}
  - {count: 2, role: training}
  - {count: 3, role: selfplay}
copies: 5
seeds: [training-0, head]
network: {latency: {uniform: [0.002, 0.03]}, loss: 0.02}
workload:
  - publish: {by: training-0, kind: models, name: best.pth, size: 3 MB, at: 5, every: 10, until: 26, changed: 0.4}
  - publish: {by: selfplay-0, kind: games, name: selfplay.db, size: 1 MB, at: 8}
  - publish: {by: head, kind: npz, name: data.npz, size: 2 MB, at: 10}
safety: 30
liveness: {within: 60}
promises:
  eventually: {L1: 30, L2: 10, L3: 40, placed: 40}
  sometimes: [ArtifactCompleted]
