peers:
  - {name: a, share: [{kind: models, mirror: true, settle_seconds: 1}], bandwidth: {send_bytes_per_second: 20000}}
  - {name: b, share: [{kind: models, mirror: true, settle_seconds: 1}]}
  - {name: c, deliver: [{kind: models}]}
workload:
  - train: {at: 1, by: a, rotate: 1, saves: 2, every: 4}
  - train: {at: 18, by: a, first: 8, size: 5000000}
  - terminate: {at: 22, by: a}
  - train: {at: 24, by: b, first: 20}
  - wait_all: {at: 50, by: c}
