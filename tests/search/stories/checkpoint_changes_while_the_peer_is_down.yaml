peers:
  - {name: a, share: [{kind: models, mirror: true}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - train: {at: 4, by: a, saves: 2, every: 7, how: slowly, folder: true}
  - restart: {at: 22, by: a, seconds: 4}
  - evaluate: {at: 24, by: a}
  - train: {at: 27, by: a, folder: true, rotate: 2}
