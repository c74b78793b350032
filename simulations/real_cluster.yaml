story: real_cluster
about: >-
  The 42 hosts of a real cluster, read from its cluster file; 16 cannot accept connections. A day of
  self-play, compressed into minutes.
peers: {cluster_file: real_cluster/distributed_hosts.yaml}
quick: 10
seeds: [hetzner-cpu1, hetzner-cpu2, hetzner-cpu3]
network: {carrier: pieces, latency: {regions: {near: 0.01, far: 0.06, jitter: 0.5}}, loss: 0.005}
starting: 5
workload:
  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 500 KB, at: 10, every: 40, until: 70, changed: 0.3, spread: 30}
  - publish: {by: {role: training}, kind: models, name: best.pth, size: 8 MB, at: 30, spread: 10}
  - terminate: {peers: vast-1, at: 60}
faults:
  - pause: {at: 35, peer: vast-2, seconds: 6}
safety: 80
liveness: {within: 180}
promises:
  eventually: {L1: 120, L2: 60, L3: 170, quiet: 180}
  sometimes: [PeerLost]
