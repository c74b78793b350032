story: hard_day
about: >-
  Twenty players of a real cluster and one trainer, at their providers' rates. The trainer reboots, the players
  are upgraded in turn, and a provider is cut off. No safe database is copied, and the lag recovers.
peers:
  - {name: trainer, role: training, up: 100 MB/s, down: 100 MB/s}
  - {count: 2, name: hetzner, role: selfplay, up: 25 MB/s, down: 25 MB/s, share: [{kind: games}]}
  - {count: 7, name: vast, role: selfplay, up: 50 MB/s, down: 50 MB/s, share: [{kind: games}]}
  - {count: 6, name: lambda, role: selfplay, up: 100 MB/s, down: 100 MB/s, share: [{kind: games}]}
  - {count: 3, name: runpod, role: selfplay, up: 100 MB/s, down: 100 MB/s, share: [{kind: games}]}
  - {count: 2, name: vultr, role: selfplay, up: 75 MB/s, down: 75 MB/s, share: [{kind: games}]}
seeds: [0, 1, 2]
network: {carrier: fluid, latency: {regions: {near: 0.01, far: 0.06, jitter: 0.5}}}
workload:
  - save: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 20 MB, games: 10, changed: 0.01, at: 8, every: 20, until: 370, spread: 20}
faults:
  - crash: {at: 60, peer: trainer, machine: true, seconds: 75}
  - leave: {at: 150, peer: 1, seconds: 3}
  - leave: {at: 154, peer: 2, seconds: 3}
  - leave: {at: 158, peer: 3, seconds: 3}
  - leave: {at: 162, peer: 4, seconds: 3}
  - leave: {at: 166, peer: 5, seconds: 3}
  - leave: {at: 170, peer: 6, seconds: 3}
  - leave: {at: 174, peer: 7, seconds: 3}
  - leave: {at: 178, peer: 8, seconds: 3}
  - leave: {at: 182, peer: 9, seconds: 3}
  - leave: {at: 186, peer: 10, seconds: 3}
  - leave: {at: 190, peer: 11, seconds: 3}
  - leave: {at: 194, peer: 12, seconds: 3}
  - leave: {at: 198, peer: 13, seconds: 3}
  - leave: {at: 202, peer: 14, seconds: 3}
  - leave: {at: 206, peer: 15, seconds: 3}
  - leave: {at: 210, peer: 16, seconds: 3}
  - leave: {at: 214, peer: 17, seconds: 3}
  - leave: {at: 218, peer: 18, seconds: 3}
  - leave: {at: 222, peer: 19, seconds: 3}
  - leave: {at: 226, peer: 20, seconds: 3}
  - partition: {at: 245, group: [19, 20], seconds: 60}
safety: 390
liveness: {within: 180}
promises:
  always: [no_needless_copy]
  eventually: {L1: 120, L2: 60, lag_recovers: 5}
  sometimes: [PeerLost, PeerLeft]
