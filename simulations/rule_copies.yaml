story: rule_copies
about: >-
  The target is three copies. Holders vanish one after another, and other nodes restore the count each time.
  The under-replication warning is raised and cleared.
peers:
  - {count: 2, role: training}
  - {count: 7, role: selfplay}
quick: 9
copies: 3
seeds: [training-0, selfplay-0]
network: {latency: {uniform: [0.002, 0.03]}, loss: 0.02}
settings: {rules: {repair_after_seconds: 40}}
workload:
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 1 MB, at: 5, spread: 10}
  - terminate: {peers: training-1, at: 25}
  - terminate: {peers: selfplay-4, at: 30}
  - terminate: {peers: selfplay-5, at: 70}
safety: 130
liveness: {within: 120}
promises:
  eventually: {L1: 60, L2: 20, L3: 100, target: 100}
  sometimes: [CopyConfirmed, PeerLost]
  limits: {copies_lost_with_machines: 0}
