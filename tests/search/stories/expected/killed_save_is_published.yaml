peers:
  - {name: a, share: [{kind: models, match: step-*, folders: true}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: step-1, folder: true, how: and died}
