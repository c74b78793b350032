story: priorities
about: >-
  Six nodes download old games at low priority from a node limited to 1 MB/s. A request with critical priority
  is served at once.
peers:
  - {count: 1, role: training, send_limit: 1 MB/s, name: holder}
  - {count: 6, role: selfplay, send_limit: 50 KB/s, want: [], name: reader}
  - {count: 1, role: selfplay, want: [], name: urgent}
copies: 0
workload:
  - publish: {by: holder-0, kind: games, name: old.db, size: 14 MB, chunk_size: 256 KiB, at: 3}
  - publish: {by: holder-0, kind: npz, name: fresh.npz, size: 2 MB, chunk_size: 256 KiB, at: 4}
  - sync: {peers: [1, 2, 3, 4, 5, 6], data_type: games, priority: low, targets: all, at: 6}
  - sync: {peers: urgent-0, data_type: npz, priority: critical, targets: urgent-0, at: 9}
safety: 25
liveness: {within: 120}
promises:
  eventually: {L1: 110, L2: 10}
  sometimes: [DataSyncStarted, DataSyncCompleted]
  limits: {sync_seconds_urgent: 9}
