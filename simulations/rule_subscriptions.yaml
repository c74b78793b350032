story: rule_subscriptions
about: >-
  Nodes download the kinds in their `want:` list, whatever their role, and are never sent kinds outside their
  `receive:` list.
peers:
  - {name: all, role: selfplay, want: all}
  - {name: none, role: training, want: []}
  - {name: arrays, role: selfplay, want: [npz], receive: [npz, models]}
  - {count: 2, role: training}
  - {count: 3, role: selfplay}
copies: 2
seeds: [training-0, selfplay-0]
network: {latency: {uniform: [0.002, 0.03]}, loss: 0.02}
workload:
  - publish: {by: training-0, kind: models, name: best.pth, size: 3 MB, at: 5, every: 10, until: 20}
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 1 MB, at: 6, spread: 8}
  - publish: {by: training-1, kind: npz, name: data.npz, size: 2 MB, at: 9}
safety: 25
liveness: {within: 60}
promises:
  eventually: {L1: 30, L2: 10, L3: 40, target: 50, placed: 40}
  sometimes: [ArtifactCompleted]
