peers:
  - {name: a, share: [{kind: models, mirror: true}], deliver: [{kind: models, folder: work}], command: start, may: all}
  - {name: b, share: [{kind: models, mirror: true}], deliver: [{kind: models, folder: work}], command: join}
  - {name: c, share: [{kind: games}], deliver: [{kind: models}], command: join}
workload:
  - {train: {at: 4.0, by: a, how: by rename, rotate: 1, folder: false, best: true, saves: 5, every: 3}}
  - {clear: {at: 21.0, by: b}}
  - {train: {at: 22.0, by: b, how: by rename, rotate: 1, folder: false, best: true, saves: 3, every: 3}}
  - {wait_all: {at: 31.0, by: c}}
  - {train: {at: 33.0, by: a, how: by rename, rotate: 1, folder: false, best: true, saves: 2, every: 3}}
  - {wait_all: {at: 39.0, by: c}}
