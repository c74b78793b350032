peers:
  - {name: a, retention: [{kind: models, match: best.pth, versions: 3}], share: [{kind: models}]}
  - {name: b, want: [models]}
copies: 2
network: {latency: 0.002}
workload:
  - {save: {at: 13.5, by: a, kind: models, name: best.pth, size: 4 KiB}}
  - {rename: {at: 16.5, by: a, kind: models, name: best.pth, to: old-best.pth}}
  - {save: {at: 25.5, by: a, kind: models, name: best.pth, size: 4 KiB}}
safety: 78
