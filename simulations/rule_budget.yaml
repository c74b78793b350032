story: rule_budget
about: >-
  A node with metered egress may send 6 MB per day. Other peers serve what it has already uploaded, and the
  rest waits for the next day.
peers:
  - {name: paying, role: selfplay, day_budget: 6 MB, up: 20 MB/s, down: 40 MB/s}
  - {count: 4, role: training, up: 20 MB/s, down: 40 MB/s}
  - {count: 2, role: selfplay, up: 20 MB/s, down: 40 MB/s}
copies: 2
seeds: [training-0, selfplay-0]
network: {carrier: pieces, latency: {uniform: [0.002, 0.03]}}
workload:
  - publish: {by: paying, kind: games, name: a.db, size: 4 MB, at: 5}
  - publish: {by: paying, kind: games, name: b.db, size: 4 MB, at: 15}
  - publish: {by: paying, kind: games, name: c.db, size: 4 MB, at: 25}
  - day: {at: 50}
  - day: {at: 80}
  - day: {at: 110}
safety: 120
liveness: {within: 120}
promises:
  eventually: {L1: 60, L2: 10, L3: 100}
  sometimes: [BudgetSpent, ArtifactCompleted, copied_from_third]
