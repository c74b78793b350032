story: retries
about: >-
  Sync requests survive restarts, and complete even though a target is down, a holder is down, or a disk is
  full for a while.
peers:
  - {count: 5, role: selfplay, want: []}
copies: 0
workload:
  - publish: {by: selfplay-0, kind: npz, name: data.npz, size: 2 MB, at: 3}
  - publish: {by: selfplay-1, kind: games, name: games.db, size: 1 MB, at: 3}
  - sync: {peers: selfplay-2, data_type: npz, targets: selfplay-3, timeout: 5, at: 12}
  - sync: {peers: selfplay-4, data_type: games, targets: selfplay-4, priority: high, timeout: 5, at: 12}
  - sync: {peers: selfplay-4, data_type: npz, targets: selfplay-4, timeout: 5, at: 14}
faults:
  - leave: {at: 8, peer: 3, seconds: 40}
  - crash: {at: 8, peer: 1, seconds: 30}
  - disk_trouble: {at: 13, peer: 4, seconds: 12}
  - crash: {at: 20, peer: 2, seconds: 5}
  - crash: {at: 28, peer: 4, seconds: 4}
safety: 60
liveness: {within: 60}
promises:
  eventually: {L1: 20, L2: 10}
  sometimes: [DataSyncFailed]
  limits: {asked_missing: 0, errands_left: 0}
