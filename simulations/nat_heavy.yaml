story: nat_heavy
about: >-
  Of 42 nodes, 26 cannot accept connections and some have no UDP. Every node still gets everything that it
  wants.
peers:
  - {count: 16, role: selfplay, name: open}
  - {count: 22, role: selfplay, accepts: false, name: closed}
  - {count: 4, role: selfplay, accepts: false, udp_blocked: true, name: mute}
quick: 8
seeds: [open-0, open-1]
network: {latency: {lognormal: [0.02, 0.4]}, loss: 0.01, mapping_seconds: 30}
workload:
  - publish: {by: closed-0, kind: models, name: best.pth, size: 8 MB, at: 15}
  - publish: {by: closed-1, kind: games, name: selfplay.db, size: 2 MB, at: 15}
safety: 40
liveness: {within: 120}
promises:
  eventually: {L1: 60, L2: 60, L3: 90}
  sometimes: [ArtifactCompleted]
  limits: {false_suspicions: 120, false_deaths: 0}  # one false suspicion is reported by up to 41 of the 42 nodes
