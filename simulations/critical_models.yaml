story: critical_models
about: >-
  Six nodes are downloading a large games database from a node with an 8 Mbit/s uplink when it publishes a
  checkpoint. The checkpoint has priority, so each of its chunks waits for at most one other chunk.
peers:
  - {count: 1, role: training, up: 1 MB/s, down: 20 MB/s, name: holder}
  - {count: 6, role: selfplay, want: [games], up: 100 KB/s, down: 20 MB/s, name: reader}
  - {count: 1, role: selfplay, want: [models], up: 1 MB/s, down: 20 MB/s, name: player}
copies: 0
network: {carrier: pieces, latency: 0.01}
workload:
  - publish: {by: holder-0, kind: models, name: best.pth, size: 3 MiB, chunk_size: 256 KiB, at: 8, spread: 2}
  - publish: {by: holder-0, kind: games, name: selfplay.db, size: 8 MB, at: 3}
safety: 15
liveness: {within: 90}
promises:
  always: [no_false_death]
  eventually: {L1: 80, L2: 10}
  limits: {false_suspicions: 0}
