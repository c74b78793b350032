peers:
  - {name: a, share: [{kind: models}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: best.pth}
  - back_up: {at: 12, by: a}
  - save: {at: 20, by: a, kind: models, name: best.pth}
  - pin: {at: 32, by: b, kind: models, name: best.pth, origin: a}
  - restore: {at: 35, by: a}
