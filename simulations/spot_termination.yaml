story: spot_termination
about: >-
  Two rented machines are terminated, one with two seconds' notice and one without. Data that was confirmed
  elsewhere survives.
peers:
  - {count: 6, role: selfplay, ephemeral: true, provider: vast, name: vast}
  - {count: 4, role: selfplay, provider: lambda, name: lambda}
  - {count: 2, role: training, name: trainer}
quick: 8
seeds: {role: training}
workload:
  - publish: {by: {provider: vast}, kind: games, name: selfplay.db, size: 2 MB, at: 5, every: 10, until: 40, changed: 0.3, spread: 5}
  - terminate: {peers: vast-0, at: 25, notice: 2}
  - terminate: {peers: vast-1, at: 30, spread: 10}
safety: 50
liveness: {within: 120}
promises:
  eventually: {L1: 90, L2: 60, L3: 110}
  sometimes: [PeerLeft, PeerLost, CopyConfirmed]
  limits: {copies_lost_with_machines: 0}
