peers:
  - {name: a, share: [{kind: files}, {kind: games}]}
  - {name: b, share: [{kind: files}, {kind: games}], deliver: [{kind: files}, {kind: games}]}
copies: 3
network: {latency: 0.02}
workload:
  - {save: {at: 12.06, by: a, kind: files, name: train.log, size: 24 KiB}}
  - {save: {at: 20.06, by: b, kind: files, name: train.log, size: 24 KiB}}
safety: 43
