story: rolling_restart
about: A rolling upgrade. One peer after another leaves and returns three seconds later, while transfers continue.
peers:
  - {count: 8, role: selfplay, up: 5 MB/s, down: 10 MB/s}
quick: 6
network: {carrier: pieces}
workload:
  - publish: {by: [0, 3], kind: models, name: best.pth, size: 12 MB, at: 6, every: 20, until: 40, changed: 0.5}
faults:
  - leave: {at: 8, peer: 0, seconds: 3}
  - leave: {at: 14, peer: 1, seconds: 3}
  - leave: {at: 20, peer: 2, seconds: 3}
  - leave: {at: 26, peer: 3, seconds: 3}
  - leave: {at: 32, peer: 4, seconds: 3}
  - leave: {at: 38, peer: 5, seconds: 3}
safety: 45
liveness: {within: 90}
promises:
  eventually: {L1: 60, L2: 20, L3: 80, quiet: 90}
  sometimes: [PeerLeft, PeerRestarted, resumed_transfer]
  limits: {false_deaths: 0}
