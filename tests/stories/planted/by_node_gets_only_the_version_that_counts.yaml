peers:
  - {name: a, want: [files, games]}
  - {name: b}
  - {name: c, deliver: [{kind: files, by_node: true}]}
copies: 3
network: {latency: 0.002, carrier: fluid}
workload:
  - {publish: {at: 4.0, by: a, kind: files, name: train.log, size: 24 KiB}}
  - {publish: {at: 25.0, by: b, kind: files, name: train.log, size: 24 KiB}}
  - {take: {at: 37.0, by: all, kind: files, name: train.log}}
safety: 53
