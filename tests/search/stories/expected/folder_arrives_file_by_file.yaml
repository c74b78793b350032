peers:
  - {name: a, share: [{kind: models}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 10, by: a, kind: models, name: step-1, folder: true, how: slowly, pause: 4}
