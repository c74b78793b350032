peers:
  - {name: a, command: start, share: [{kind: models, mirror: true}], deliver: [{kind: games}]}
  - {name: b, command: join, share: [{kind: games}], deliver: [{kind: models}]}
workload:
  - save: {at: 1, by: a, kind: models, name: best.pth}
  - save: {at: 12, by: a, kind: models, name: best.pth, how: until Ctrl-C}
