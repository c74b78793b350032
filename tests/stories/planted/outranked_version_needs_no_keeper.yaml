peers:
  - {name: a, deliver: [{kind: models}]}
  - {name: b, deliver: [{kind: models}]}
  - {name: c, deliver: [{kind: models}]}
  - {name: d, deliver: [{kind: models}]}
copies: 1
workload:
  - {publish: {at: 6, by: a, kind: models, name: best.pth, size: 4 KiB}}
  - {terminate: {at: 8, peers: a}}
  - {publish: {at: 30, by: b, kind: models, name: best.pth, size: 4 KiB}}
  - {publish: {at: 32, by: c, kind: models, name: best.pth, size: 4 KiB}}
safety: 70
