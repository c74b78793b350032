peers:
  - {name: a, share: [{kind: models}]}
  - {name: b, want: [models]}
workload:
  - save: {by: a, name: best.pth, size: 4 KiB, at: 5, every: 8, until: 30}
