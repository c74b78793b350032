peers:
  - {name: a, want: [models], share: [{kind: models}]}
  - {name: b}
copies: 2
network: {latency: 0.1}
workload:
  - {save: {at: 4.0, by: a, kind: models, name: step-1, size: 4 KiB}}
  - {withdraw: {at: 12.0, by: a, kind: models, name: step-1}}
  - {replace: {at: 25.0, peers: a, seconds: 1, keep_files: true}}
safety: 61
