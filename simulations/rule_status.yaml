story: rule_status
about: >-
  A running node is suspended and later set to ready again. Meanwhile it receives nothing and other nodes hold
  its share; afterwards it catches up.
peers:
  - {count: 3, role: training}
  - {count: 3, role: selfplay}
  - {name: setup, role: training, state: setup}
copies: 3
seeds: [training-0, selfplay-0]
network: {latency: {uniform: [0.002, 0.03]}, loss: 0.02}
workload:
  - publish: {by: training-0, kind: models, name: best.pth, size: 3 MB, at: 5, every: 12, until: 45, changed: 0.4}
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 1 MB, at: 14, spread: 8}
  - change: {peers: training-1, at: 10, state: suspended}
  - change: {peers: training-1, at: 36, state: ready}
safety: 50
liveness: {within: 60}
promises:
  eventually: {L1: 30, L2: 10, L3: 40, target: 50}
  sometimes: [ReceivingChanged, PushRefused]
