peers:
  - {name: a, share: [{kind: models, match: step-*, folders: true}], retention: [{kind: models, match: step-*, newest: 1}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: step-1, folder: true}
  - save: {at: 14, by: a, kind: models, name: step-2, folder: true}
  - evaluate: {at: 30, by: a}
