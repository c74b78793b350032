peers:
  - {name: a, share: [{kind: models, mirror: true}], bandwidth: {send_bytes_per_second: 100000}}
  - {name: b, share: [], deliver: [{kind: models}]}
workload:
  - save_state: {at: 1, by: a, size: 100}
  - save_state: {at: 10, by: a, size: 5000000}
  - replace: {at: 40, by: a, seconds: 1}
