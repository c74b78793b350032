peers:
  - {name: a, retention: [{kind: models, match: checkpoint-*, newest: 1}], share: [{kind: models, mirror: true, folders: true}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - train: {at: 1, by: a, folder: true, saves: 4, every: 0.2}
