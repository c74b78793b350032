peers:
  - {name: a, share: [{kind: files}], copies: 1}
  - {name: b, deliver: [{kind: files}], copies: 1}
workload:
  - save: {at: 4, by: a, kind: files, name: train.log}
  - back_up: {at: 12, by: a}
  - save: {at: 20, by: a, kind: files, name: train.log, append: true}
  - drain: {at: 30, by: a}
  - restore: {at: 35, by: a}
