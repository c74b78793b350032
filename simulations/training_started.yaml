story: training_started
about: >-
  While a node trains, new artifacts reach it before the other nodes. When training ends, it loses that
  priority.
# The readers have low send limits, because weights matter only when the origin's uplink is the bottleneck. If
# readers could forward as fast as the origin, all would finish within 20 % of the minimum time.
peers:
  - {count: 1, role: training, send_limit: 1 MB/s, name: origin}
  - {count: 11, role: selfplay, send_limit: 5 KB/s, want: [npz]}
copies: 0
workload:
  - signal: {peers: origin-0, word: TRAINING_STARTED, node: selfplay-4, at: 4}
  - publish: {by: origin-0, kind: npz, name: data.npz, size: 750 KB, chunk_size: 64 KiB, at: 6, every: 14, until: 85}
  - signal: {peers: origin-0, word: TRAINING_COMPLETED, node: selfplay-4, at: 90}
safety: 95
liveness: {within: 60}
promises:
  eventually: {L1: 20, L2: 10}
  sometimes: [TrainingStarted, TrainingCompleted]
  limits: {training_ratio: 0.93}
