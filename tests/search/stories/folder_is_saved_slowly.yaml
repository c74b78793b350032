peers:
  - {name: a, share: [{kind: models, mirror: true}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 10, by: a, kind: models, name: checkpoint-1, folder: true, how: slowly, pause: 4}
