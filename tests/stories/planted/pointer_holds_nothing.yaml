peers:
  - name: a
    share: [{kind: models, match: latest, after: step-*}, {kind: models}]
    retention: [{kind: models, match: step-*, seconds: 30}]
  - {name: b, deliver: [{kind: models}], down: 25 KB/s}
network: {carrier: fluid}
workload:
  - save: {by: a, name: step-1, size: 256 KiB, chunk_size: 16 KiB, at: 5}
  - save: {by: a, name: latest, size: 100, at: 6}
safety: 70
