story: seeds_replaced
about: >-
  All three seeds are replaced, one after the other, by machines at new addresses, and nobody updates `seeds:`.
  Then the whole cluster loses power. Peers find each other again through the members that they remember.
peers:
  - {count: 3, role: training, name: seed}
  - {count: 5, role: selfplay}
quick: 8
seeds: [seed-0, seed-1, seed-2]
copies: 2
network: {latency: {uniform: [0.002, 0.05]}, loss: 0.01}
workload:
  - publish: {by: seed-0, kind: models, name: best.pth, size: 1 MB, at: 5}
  - publish: {by: seed-0, kind: models, name: best.pth, size: 1 MB, at: 70, changed: 0.5}
faults:
  - move: {at: 10, peer: seed-0}
  - move: {at: 25, peer: seed-1}
  - move: {at: 40, peer: seed-2}
  - power_cut: {at: 60, seconds: 5}
safety: 75
liveness: {within: 90}
promises:
  eventually: {L1: 60, L2: 20, L3: 80}
  sometimes: [PeerRestarted, power_cut]
