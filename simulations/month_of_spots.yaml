story: month_of_spots
about: >-
  A month without an operator, one hour to the second. Hundreds of spot machines publish games and die without notice,
  often in mid-transfer. The trainer rotates checkpoints and is replaced twice, and a new one joins at the end.
peers:
  - {name: archive-a, role: training}
  - {name: archive-b, role: training}
  - name: trainer-1
    role: training
    ephemeral: true
    stay: {until: 240}
    retention: &checkpoints
      - {kind: models, match: best.pth, versions: 3, seconds: 96}
      - {kind: models, match: "checkpoint-*", newest: 3, seconds: 96}
  - {name: trainer-2, role: training, ephemeral: true, stay: {at: 245, until: 480}, retention: *checkpoints}
  - {name: trainer-3, role: training, ephemeral: true, stay: {at: 485}, retention: *checkpoints}
  - {name: late-trainer, role: training, stay: {at: 650}}
  - name: spot
    count: 300
    joined: true
    ephemeral: true
    up: 200 KB/s
    stay: {until: 700, each: 24}
    retention: [{kind: games, seconds: 168}]
quick: 26
seeds: [archive-a, archive-b]
copies: 2
network: {latency: {uniform: [0.01, 0.06]}}
workload:
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 500 KB, at: 2, every: 6, until: 700, changed: 0.6, spread: 6}
  - publish: {by: {role: training, ephemeral: true}, kind: models, name: best.pth, size: 300 KB, at: 10, every: 24, until: 700}
  - publish: {by: {role: training, ephemeral: true}, kind: models, name: "checkpoint-{n}.pth", size: 300 KB, at: 5, every: 12, until: 700}
faults:
  - crash: {at: 300, peer: archive-a, seconds: 20, machine: true}
safety: 720
liveness: {within: 120}
promises:
  always: [obtainable, last_copy]
  eventually: {L1: 60, L2: 60, level: 1, healthy: 120}
  sometimes: [PeerLost, ArtifactExpired]
