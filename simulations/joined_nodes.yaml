story: joined_nodes
about: Spot machines that joined with a token come and go during a rolling upgrade.
peers:
  - {count: 3, name: gpu, role: training}
  - {count: 2, name: old, role: training, version: older}
  - {count: 5, name: spot, joined: true, ephemeral: true}
quick: 6
copies: 2
network: {wire: real, loss: 0.02}
workload:
  - publish: {by: gpu-0, kind: models, name: best.pth, size: 1 MB, at: 3, every: 15, until: 50}
  - publish: {by: {ephemeral: true}, kind: games, name: selfplay.db, size: 200 KB, at: 5, every: 12, until: 50, spread: 8}
  - publish: {by: old-0, kind: games, name: old.db, size: 200 KB, at: 6, every: 20, until: 50}
faults:
  - crash: {at: 20, peer: spot-0, seconds: 5}
  - crash: {at: 30, peer: spot-1, seconds: 10, machine: true}
  - partition: {at: 35, group: [gpu-1, spot-2, old-0], seconds: 10}
safety: 55
liveness: {within: 90}
promises:
  eventually: {L1: 60, L2: 60, L3: 80}
