story: concurrency
about: Twelve nodes publish at once, and no node downloads more than three artifacts at a time.
peers:
  - {count: 12, role: training, up: 5 MB/s, down: 20 MB/s, max_concurrent: 3}
quick: 8
network: {carrier: pieces}
workload:
  - publish: {by: all, kind: npz, name: data.npz, size: 2 MB, at: 5, spread: 1}
safety: 30
liveness: {within: 90}
promises:
  eventually: {L1: 60, L2: 5, L3: 60}
  limits: {pulls_at_a_time: 3}
