# The trainer deleted its only checkpoint first, so only the records still show what a whole one has.
peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}]}
  - {name: b, command: join, deliver: [{kind: models}]}
workload:
  - {train: {at: 2, by: a, how: by rename, size: 150000, rotate: 1, folder: true}}
  - {train: {at: 20, by: a, how: and died, size: 150000, rotate: 1, folder: true, delete_first: true}}
  - {crash: {at: 35, by: a, seconds: 2}}
