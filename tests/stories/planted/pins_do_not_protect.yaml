peers:
  - {name: a, retention: [{kind: models, match: step-*, seconds: 15}], share: [{kind: models}]}
  - {name: c}
copies: 2
network: {latency: 0.1}
workload:
  - {save: {at: 17.0, by: a, kind: models, name: step-5, size: 4 KiB}}
  - {pin: {at: 20.0, by: c, kind: models, name: step-5, origin: a}}
safety: 51
