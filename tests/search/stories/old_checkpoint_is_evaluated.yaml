peers:
  - {name: a, share: [{kind: models, match: checkpoint-*, folders: true}], retention: [{kind: models, match: checkpoint-*, newest: 1}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: checkpoint-1, folder: true}
  - save: {at: 14, by: a, kind: models, name: checkpoint-2, folder: true}
  - evaluate: {at: 30, by: a}
