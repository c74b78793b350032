story: thin_uplink
about: >-
  A node with a 2 Mbit/s uplink uploads a large file. Bulk traffic must not starve the failure detector's
  probes.
peers:
  - {count: 2, role: selfplay, up: 2 Mbit/s, down: 10 Mbit/s, name: thin}
  - {count: 6, role: selfplay, up: 10 MB/s, down: 20 MB/s}
quick: 6
seeds: [selfplay-0, selfplay-1]
network: {carrier: pieces, latency: {uniform: [0.01, 0.04]}}
workload:
  - publish: {by: thin-0, kind: models, name: best.pth, size: 6 MB, at: 5}
  - publish: {by: thin-1, kind: games, name: selfplay.db, size: 2 MB, at: 8}
safety: 40
liveness: {within: 120}
promises:
  always: [no_false_death]
  eventually: {L1: 60, L2: 10, L3: 90}
  sometimes: [copied_from_third]
  limits: {false_suspicions: 0, bound_ratio: 6}
