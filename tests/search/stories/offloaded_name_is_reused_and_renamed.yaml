peers:
  - {name: a, share: [{kind: models, mirror: true}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - {save: {at: 4.0, by: a, kind: models, name: best.pth, how: by rename}}
  - {offload: {at: 9.0, by: a, kind: models, name: best.pth, copies: 1}}
  - {save: {at: 15.0, by: a, kind: models, name: best.pth, how: by rename}}
  - {rename: {at: 25.0, by: a, kind: models, name: best.pth}}
