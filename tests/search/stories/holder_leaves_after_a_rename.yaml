peers:
  - {name: a, share: [{kind: models}]}
  - {name: b, deliver: [{kind: models}]}
  - {name: c}
workload:
  - save: {at: 4, by: a, kind: models, name: best.pth}
  - offload: {at: 12, by: a, kind: models, name: best.pth}
  - save: {at: 16, by: a, kind: models, name: best.pth}
  - rename: {at: 26, by: a, kind: models, name: best.pth}
  - replace: {at: 45, by: c}
  - give_back: {at: 60, by: b}
