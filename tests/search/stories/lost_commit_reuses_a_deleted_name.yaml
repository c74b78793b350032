peers:
  - {name: a, share: [{kind: models, mirror: true, commits: true}], bandwidth: {send_bytes_per_second: 100000}}
  - {name: b, deliver: [{kind: models}]}
  - {name: c, deliver: [{kind: models}]}
workload:
  - {commit: {at: 5.0, by: a, sizes: {optimizer.pt: 20, best/model.pt: 20, step-0/a: 20, step-0/b: 300000}, delete: [], killed: false}}
  - {commit: {at: 5.25, by: a, sizes: {step-1/a: 2000, latest: 2000, epoch_1.pt: 2000}, delete: [optimizer.pt], killed: false}}
  - {commit: {at: 7.25, by: a, sizes: {step-2/b: 2000}, delete: [step-0/a], killed: false}}
  - {crash: {at: 8.25, by: c, seconds: 15}}
  - {commit: {at: 9.25, by: a, sizes: {best/model.pt: 20, step-3/b: 20, model.pt: 300000, epoch_3.pt: 2000}, delete: [epoch_1.pt, step-2/b], killed: false}}
  - {commit: {at: 11.25, by: a, sizes: {step-4/a: 2000, optimizer.pt: 20}, delete: [best/model.pt, epoch_3.pt, model.pt, step-3/b], killed: false}}
  - {commit: {at: 23.25, by: a, sizes: {best/model.pt: 20, step-5/a: 300000}, delete: [optimizer.pt, step-0/b], killed: false}}
  - {commit: {at: 25.25, by: a, sizes: {step-6/b: 20, best/model.pt: 20, epoch_6.pt: 300000, latest: 2000}, delete: [step-4/a], killed: false}}
  - {crash: {at: 25.35, by: a, seconds: 15}}
  - {vanish: {at: 37.25, by: a}}
  - {join: {at: 42.25, by: c}}
