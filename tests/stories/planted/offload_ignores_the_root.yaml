peers:
  - {name: a, retention: [{kind: models, match: best.pth, versions: 3}]}
  - {name: b}
  - {name: c}
copies: 3
network: {latency: 0.002}
workload:
  - {publish: {at: 8.5, by: a, kind: models, name: best.pth, size: 4 KiB}}
  - {publish: {at: 11.5, by: a, kind: models, name: best.pth, size: 4 KiB}}
  - {rollback: {at: 12.5, by: a, name: best.pth}}
  - {offload: {at: 16.5, by: a, kind: models, name: best.pth}}
safety: 78
