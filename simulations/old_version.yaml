story: old_version
about: >-
  Peers run beside those of a future release, which send extra fields, and still replicate with each other.
  The peers named `older` run this release's code too.
peers:
  - {count: 4, role: selfplay, want: all, name: current}
  - {count: 2, role: selfplay, want: all, version: older, name: older}
  - {count: 2, role: selfplay, want: all, version: newer, name: newer}
quick: 6
network: {wire: real, loss: 0.02}
workload:
  - publish: {by: all, kind: models, name: best.pth, size: 3 MB, at: 5, every: 15, until: 30, changed: 0.5, spread: 8}
faults:
  - crash: {at: 20, peer: older-0, seconds: 5}
  - crash: {at: 25, peer: newer-0, seconds: 5, machine: true}
safety: 40
liveness: {within: 90}
promises:
  eventually: {L1: 60, L2: 60, L3: 80}
  sometimes: [PeerRestarted]
