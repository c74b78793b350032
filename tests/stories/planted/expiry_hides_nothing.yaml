peers:
  - {name: a}
  - {name: b, retention: [{kind: models, match: step-*, newest: 1}]}
copies: 2
network: {latency: 0.02}
workload:
  - {publish: {at: 35.0, by: a, kind: models, name: step-2, size: 4 KiB}}
  - {publish: {at: 42.53, by: b, kind: models, name: step-2, size: 4 KiB}}
  - {publish: {at: 46.03, by: b, kind: models, name: step-4, size: 4 KiB}}
safety: 85
