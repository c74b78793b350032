story: slow_nodes
about: Nodes that are busy, paused or swapping, or whose clocks drift, should count as slow and not as dead.
peers: 10
quick: 6
network: {latency: {uniform: [0.001, 0.02]}}
workload:
  - publish: {by: all, kind: models, name: best.pth, size: 2 MB, at: 5, every: 20, until: 50, changed: 0.5, spread: 10}
faults:
  - slow: {at: 10, peer: 1, service: 0.01, seconds: 25}
  - slow: {at: 12, peer: 2, service: 0.02, seconds: 20}
  - pause: {at: 20, peer: 3, seconds: 2}
  - clock_drift: {at: 5, peer: 4, share: 0.2, seconds: 40}
  - clock_drift: {at: 8, peer: 5, share: -0.2, seconds: 40}
  - wall_clock: {at: 10, peer: 0, by: -86400}
  - slow_disk: {at: 15, peer: 2, sync: 0.5, seconds: 20}
safety: 55
liveness: {within: 90}
promises:
  eventually: {L1: 60, L2: 60, L3: 80, quiet: 90}
  sometimes: [ArtifactCompleted]
  limits: {false_deaths: 4}
