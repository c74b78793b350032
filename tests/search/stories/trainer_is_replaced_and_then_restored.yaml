peers:
  - {name: a, share: [{kind: models}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: best.pth}
  - offload: {at: 9, by: a, kind: models, name: best.pth}
  - back_up: {at: 12, by: a}
  - replace: {at: 16, by: a, keep_files: true}
  - save: {at: 26, by: a, kind: models, name: best.pth}
  - restart: {at: 36, by: a}
  - restore: {at: 40, by: a}
