peers:
  - {name: a, share: [{kind: files}]}
  - {name: b, deliver: [{kind: files}]}
workload:
  - save: {by: a, kind: files, name: train.log, size: 32 KiB, chunk_size: 16 KiB, at: 5}
  - save: {by: a, kind: files, name: train.log, size: 64 KiB, chunk_size: 16 KiB, at: 25}
