peers:
  - {name: a, share: [{kind: models, match: checkpoint-*, folders: true, complete: trainer_state.json}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: checkpoint-1, folder: true, how: and died}
  - save: {at: 20, by: a, kind: models, name: checkpoint-2, folder: true}
