peers:
  - {name: a, share: [{kind: models, mirror: true}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - train: {at: 4, by: a, saves: 6, every: 4, how: by rename, rotate: 2, best: true}
