story: flash_crowd
about: A thousand peers want one 40 MB checkpoint at the same time. All uplinks have the same bandwidth.
peers:
  - {count: 1000, role: selfplay, up: 50 MB/s, down: 100 MB/s}
quick: 8
acquainted: true  # skip the join phase, which cold_start covers
network: {carrier: fluid, latency: {uniform: [0.0005, 0.002]}}
workload:
  - publish: {by: 0, kind: models, name: best.pth, size: 40 MB, at: 6}
safety: 12
liveness: {within: 60}
promises:
  always: [no_false_death]
  eventually: {L1: 30, L2: 10, quiet: 60}
  sometimes: [copied_from_third]
  # The bound ignores the hops that a chunk takes, so the ratio grows with the number of peers.
  limits: {bound_ratio: 2.2, overhead: 0.1, false_suspicions: 0}
