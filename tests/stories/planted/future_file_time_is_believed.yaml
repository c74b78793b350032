peers:
  - {name: a}
  - {name: b, retention: [{kind: models, match: step-*, newest: 1}], share: [{kind: models}]}
copies: 1
network: {latency: 0.002}
workload:
  - {save: {at: 8.0, by: b, kind: models, name: step-4, size: 6 MiB, age: -28800}}
  - {save: {at: 16.0, by: b, kind: models, name: step-5, size: 6 MiB}}
safety: 110
