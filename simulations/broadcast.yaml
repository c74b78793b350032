story: broadcast
about: One peer distributes a 200 MB model to all others. All uplinks have the same bandwidth.
peers:
  - {count: 50, role: selfplay, up: 50 MB/s, down: 100 MB/s}
quick: 8
network: {carrier: fluid, latency: {uniform: [0.0005, 0.002]}}
workload:
  - publish: {by: 0, kind: models, name: best.pth, size: 200 MB, at: 5}
safety: 20
liveness: {within: 60}
promises:
  always: [no_false_death]
  eventually: {L1: 40, L2: 15, quiet: 60}
  sometimes: [copied_from_third]
  limits: {bound_ratio: 1.5, overhead: 0.1, false_suspicions: 0}
