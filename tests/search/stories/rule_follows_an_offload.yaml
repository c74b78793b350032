peers:
  - {name: a, share: [{kind: models}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: best.pth}
  - offload: {at: 12, by: a, kind: models, name: best.pth}
  - change: {at: 16, by: a, retention: [{kind: models, seconds: 10}]}
