peers:
  - {name: a, version: newer}
  - {name: b, want: [models]}
workload:
  - publish: {by: a, size: 4 KiB}
