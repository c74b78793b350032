peers:
  - {name: a, share: [{kind: files, match: latest, after: step-*}, {kind: models}]}
  - {name: b, deliver: [{kind: files}, {kind: models}], reads: [files]}
workload:
  - save: {by: a, name: step-1, size: 4 KiB, at: 5}
  - save: {by: a, kind: files, name: latest, size: 100, at: 6}
