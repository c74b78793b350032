story: thin_downlink
about: >-
  A node with a 1 Mbit/s downlink downloads a file that all others have. Slow chunks must not cause many
  duplicate requests.
peers:
  - {count: 1, role: selfplay, up: 100 KB/s, down: 125 KB/s, name: thin}
  - {count: 8, role: selfplay, up: 5 MB/s, down: 20 MB/s}
network: {carrier: pieces, latency: {uniform: [0.01, 0.04]}}
workload:
  - publish: {by: 1, kind: models, name: best.pth, size: 12 MB, at: 5}
safety: 20
liveness: {within: 400}
promises:
  eventually: {L1: 300, L2: 10}
  limits: {overhead: 0.3}
