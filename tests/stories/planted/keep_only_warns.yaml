peers:
  - {name: a}
  - {name: b, want: [models]}
  - {name: c, want: [models], keep: [{kind: models, newest: 1}]}
copies: 1
workload:
  - publish: {by: a, name: 'step-{n}', size: 4 KiB, at: 5, every: 5, until: 15}
