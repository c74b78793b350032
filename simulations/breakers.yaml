story: breakers
about: >-
  Two pairs of nodes cannot reach each other for about 90 seconds, though all others reach all four. Circuit
  breakers open, and close as soon as the route is back, without waiting for their cooldown.
peers: 6
quick: 5
workload:
  - publish: {by: [0, 3], kind: models, name: best.pth, size: 2 MB, at: 4, every: 20, until: 90, changed: 0.4}
faults:
  - partition: {at: 6, group: [0], others: [1], seconds: 92}
  - partition: {at: 12, group: [2], others: [3], one_way: true, seconds: 85}
  - pause: {at: 60, peer: 4, seconds: 4}
safety: 98
liveness: {within: 40}
promises:
  eventually: {L1: 10, L2: 10, L3: 5, quiet: 30}
  sometimes: [BreakerOpened, BreakerClosed]
  limits: {false_deaths: 0}
