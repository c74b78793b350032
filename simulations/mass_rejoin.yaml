story: mass_rejoin
about: Six nodes lose power and reboot within a second of each other, without overloading the rest.
peers:
  - {count: 24, role: selfplay, up: 10 MB/s, down: 20 MB/s}
quick: 8
network: {carrier: pieces, latency: {uniform: [0.001, 0.02]}}
workload:
  - publish: {by: [0, 1], kind: models, name: best.pth, size: 6 MB, at: 4}
  - publish: {by: 0, kind: models, name: next.pth, size: 6 MB, at: 20}
faults:
  - power_cut: {at: 12, peers: [2, 3, 4, 5, 6, 7], seconds: 15, within: 1}
  - swizzle: {at: 32, seconds: 8}
safety: 45
liveness: {within: 120}
promises:
  eventually: {L1: 60, L2: 60, L3: 90, quiet: 120}
  sometimes: [PeerRestarted, PeerLost]
