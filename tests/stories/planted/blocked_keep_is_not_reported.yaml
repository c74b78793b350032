peers:
  - {name: a, want: [models], retention: [{kind: models, match: best.pth, versions: 1}], share: [{kind: models}]}
  - {name: b, want: [], retention: [{kind: models, match: best.pth, versions: 1}], share: [{kind: models}]}
  - {name: c, want: [models], keep: [{kind: models, newest: 1}]}
copies: 3
network: {latency: 0.02}
workload:
  - {publish: {at: 7.56, by: b, kind: models, name: best.pth, size: 4 KiB}}
  - {rename: {at: 12.56, by: b, kind: models, name: best.pth, to: old-best.pth}}
  - {publish: {at: 19.56, by: b, kind: models, name: best.pth, size: 4 KiB}}
safety: 36
