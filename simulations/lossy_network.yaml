story: lossy_network
about: >-
  20 % of packets are lost, and some are duplicated, reordered or corrupted. For a while, loss is higher still
  and comes in bursts.
peers: 16
quick: 5
network:
  latency: {lognormal: [0.03, 0.6]}
  loss: 0.2
  duplication: 0.05
  reordering: 0.2
  corruption: 0.01
  wire: real
workload:
  - publish: {by: all, kind: npz, name: data.npz, size: 2 MB, at: 5, spread: 20}
faults:
  - bad_weather: {at: 20, loss: 0.5, burst: true, seconds: 15}
safety: 45
liveness: {within: 240}
promises:
  eventually: {L1: 200, L2: 60, L3: 230}
  sometimes: [PeerSuspected, PeerRecovered]
