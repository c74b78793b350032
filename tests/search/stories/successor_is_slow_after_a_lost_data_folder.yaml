peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
  - {name: c, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - train: {at: 1, by: a, rotate: 1, saves: 2, every: 12}
  - lose_data: {at: 12, by: b, seconds: 24}
  - fill_disk: {at: 30, by: b, seconds: 25}
