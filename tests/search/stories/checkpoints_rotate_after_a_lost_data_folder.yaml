peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - train: {at: 1, by: a, rotate: 1}
  - lose_data: {at: 12, by: b}
  - train: {at: 12.1, by: a, rotate: 1}
