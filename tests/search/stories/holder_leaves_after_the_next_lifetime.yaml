peers:
  - {name: a}
  - {name: b, deliver: [{kind: models}]}
  - {name: c}
workload:
  - publish: {at: 4, by: a, kind: models, name: best.pth}
  - offload: {at: 12, by: a, kind: models, name: best.pth}
  - publish: {at: 16, by: a, kind: models, name: best.pth, expires: 5}
  - replace: {at: 30, by: c}
  - give_back: {at: 40, by: b}
