peers:
  - {repair_after_seconds: 40, name: a, share: [{kind: models, mirror: true, commits: true}], bandwidth: {send_bytes_per_second: 100000}}
  - {repair_after_seconds: 40, name: b, deliver: [{kind: models}]}
workload:
  - {commit: {at: 19.25, by: a, sizes: {step-3/b: 300000, step-3/a: 20}, delete: [], killed: false}}
  - {commit: {at: 31.5, by: a, sizes: {step-5/a: 2000}, delete: [], killed: false}}
  - {commit: {at: 47.5, by: a, sizes: {step-8/b: 300000, step-8/a: 300000}, delete: [step-3/a], killed: false}}
  - {vanish: {at: 49.75, by: a}}
