peers:
  - {name: a, retention: [{kind: models, seconds: 20}]}
  - {name: b, want: [models]}
workload:
  - publish: {by: a, size: 4 KiB}
