story: outgrown_disks
about: >-
  Fifteen trainers take turns to save one model, and 27 players make twice as many games as fit on a trainer's disk.
  Two trainers and nine players are replaced. With `keep:`, each trainer has the newest games and a share of the rest.
peers:
  - &trainer
    name: trainer
    count: 13
    role: training
    disk_capacity: 10 MB
    keep: [{kind: games, bytes: 2 MB}]
    deliver: [{kind: models}]
  - {<<: *trainer, name: lost-trainer, count: 2, stay: {until: 200}}
  - {<<: *trainer, name: new-trainer, count: 2, stay: {at: 220}}
  - {name: player, count: 18, joined: true, deliver: [{kind: models}]}
  - {name: lost-player, count: 9, joined: true, deliver: [{kind: models}], stay: {until: 400}}
  - {name: new-player, count: 9, joined: true, deliver: [{kind: models}], stay: {at: 405}}
quick: 14
seeds: [trainer-0, trainer-1]
network: {latency: {uniform: [0.005, 0.04]}}
workload:
  - publish: {by: {role: selfplay}, kind: games, name: "job-{n}.db", size: 100 KB, at: 10, every: 100, until: 810, spread: 100}
  - publish: {by: {role: training}, kind: models, name: best.pth, size: 50 KB, at: 10, every: 400, until: 810, spread: 400}
safety: 920
liveness: {within: 400}
promises:
  always: [last_copy]
  eventually: {L1: 60, L2: 60, L3: 400, target: 400}
  sometimes: [ArtifactEvicted, PeerLost]
