peers:
  - {name: a, want: [models], retention: [{kind: models, match: step-*, newest: 2}], zone: east}
  - {name: b, want: [models], deliver: [{kind: models}], zone: east}
  - {name: c, want: [models], zone: east}
  - {name: d, want: [models], down: 12 KB/s, zone: east}
copies: 1
network: {latency: 0.1, carrier: fluid}
workload:
  - {change: {at: 15.03, peers: a, retention: [{kind: models, match: step-*, seconds: 15, newest: 1}]}}
  - {replace: {at: 18.03, peers: a, seconds: 1, keep_files: true}}
  - {wait: {at: 19.62, by: b, kind: models, name: step-4, back: 1}}
  - {change: {at: 29.12, peers: c, keep: []}}
  - {enroll: {at: 30.12, peers: a}}
  - {publish: {at: 33.12, by: a, kind: models, name: step-8, size: 64 KiB, chunk_size: 16 KiB}}
  - {publish: {at: 37.12, by: a, kind: models, name: step-1, unchanged: true}}
  - {publish: {at: 38.12, by: a, kind: models, name: step-9, size: 64 KiB, chunk_size: 16 KiB}}
  - {publish: {at: 46.12, by: a, kind: models, name: step-10, size: 64 KiB, chunk_size: 16 KiB, age: -28800}}
safety: 87
