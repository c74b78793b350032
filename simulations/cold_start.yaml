story: cold_start
about: >-
  Forty nodes boot within 30 seconds. Three files are published at the start, and every node gets those that
  it wants.
peers: 40
quick: 6
starting: 30
network: {latency: {uniform: [0.001, 0.03]}, loss: 0.01}
workload:
  - publish: {by: [0, 1], kind: models, name: best.pth, size: 20 MB, at: 1}
  - publish: {by: 0, kind: games, name: selfplay.db, size: 4 MB, at: 2}
safety: 40
liveness: {within: 60}
promises:
  always: [no_false_death]
  eventually: {L1: 20, L2: 20, L3: 60, quiet: 60}
  sometimes: [copied_from_third]
