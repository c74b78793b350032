peers:
  - {name: a, share: [{kind: models}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: checkpoint-1}
  - rename: {at: 20, by: a, kind: models, name: checkpoint-1}
