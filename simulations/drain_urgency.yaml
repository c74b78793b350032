story: drain_urgency
about: >-
  Eight nodes publish at once to a receiver with little bandwidth. Artifacts of the four ephemeral nodes get
  twice the weight and arrive sooner, but no download starves.
# No write-through and no other receiver of games, so only the reader's scheduling is measured.
peers:
  - {count: 1, role: training, name: reader, receive_limit: 1 MB/s}
  - {count: 4, role: selfplay, name: spot, ephemeral: true, strategy: hybrid, up: 10 MB/s, down: 20 MB/s}
  - {count: 4, role: selfplay, name: stays, strategy: hybrid, up: 10 MB/s, down: 20 MB/s}
copies: 0
seeds: {role: training}
network: {carrier: pieces}
workload:
  - publish: {by: {role: selfplay}, kind: games, name: games.db, size: 2 MB, at: 6}
safety: 25
liveness: {within: 60}
promises:
  eventually: {L1: 30, L2: 10}
  sometimes: [ArtifactCompleted]
  limits: {drain_ratio: 0.8}
