peers:
  - {name: a, share: [{kind: files}]}
  - {name: b, deliver: [{kind: files}]}
workload:
  - save: {at: 4, by: a, kind: files, name: report.zip, how: slowly}
  - save: {at: 10.2, by: a, kind: files, name: report.zip, how: slowly}
