peers:
  - {name: a, share: [{kind: models}]}
  - {name: b, deliver: [{kind: models}]}
workload:
  - save: {at: 4, by: a, kind: models, name: step-1, how: by rename, rotate: 2}
  - save: {at: 8, by: a, kind: models, name: step-2, how: by rename, rotate: 2}
  - save: {at: 12, by: a, kind: models, name: step-3, how: by rename, rotate: 2}
  - save: {at: 16, by: a, kind: models, name: step-4, how: by rename, rotate: 2}
  - save: {at: 20, by: a, kind: models, name: step-5, how: by rename, rotate: 2}
  - save: {at: 24, by: a, kind: models, name: step-6, how: by rename, rotate: 2}
  - save: {at: 28, by: a, kind: models, name: step-7, how: by rename, rotate: 2}
  - save: {at: 32, by: a, kind: models, name: step-8, how: by rename, rotate: 2}
  - save: {at: 36, by: a, kind: models, name: step-9, how: by rename, rotate: 2}
