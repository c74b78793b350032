peers:
  - {name: a, retention: [{kind: models, match: step-*, newest: 1}]}
  - {name: b, want: [models]}
  - {name: c, want: [models], down: 12 KB/s}
network: {carrier: fluid}
workload:
  - publish: {by: a, name: step-1, size: 4 KiB}
  - publish: {by: a, name: step-2, size: 256 KiB, chunk_size: 16 KiB, at: 15}
