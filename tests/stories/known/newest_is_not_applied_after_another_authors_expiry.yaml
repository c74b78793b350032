# seed: 91173
# guarantee: space comes back
# fault: space_returns: `newest` leaves too many names
# cause: b keeps two names while a's checkpoint with `newest: 2` is listed. That one expires by age, which
#   schedules no pass of `protocol/catalog/retention_rules.py`, so one name too many stays until the next save.
peers:
  - {name: a, want: [models], retention: [{kind: models, match: best.pth, versions: 3}, {kind: models, match: step-*, seconds: 15, newest: 2, authors: all}], share: [{kind: models, match: latest, after: step-*}, {kind: models}], ephemeral: true}
  - {name: b, want: [models], retention: [{kind: models, match: best.pth, versions: 3}, {kind: models, match: step-*, seconds: 15, newest: 2, authors: all}], share: [{kind: models, match: latest, after: step-*}, {kind: models}]}
  - {name: c, want: [models], deliver: [{kind: models, match: latest}, {kind: models}], keep: [{kind: models, bytes: 1 KiB}]}
seeds: all
copies: 3
network: {latency: 0.02}
settings: {membership: {probe_interval: 4, probe_timeout: 1, suspicion_alpha: 1.25, suspicion_beta: 2}, replicas: {evict_interval: 6, pledge: 25, grace: 10, leaving: 60}, rules: {interval: 15, ephemeral_interval: 10, repair_after_seconds: 0}}
workload:
  - {save: {at: 15.0, by: b, kind: models, name: step-3, size: 4 KiB}}
  - {change: {at: 20.5, peers: b, retention: [{kind: models, match: best.pth, versions: 3}, {kind: models, match: step-*, newest: 1, authors: all}]}}
  - {save: {at: 28.5, by: a, kind: models, name: step-4, size: 4 KiB}}
  - {publish: {at: 29.5, by: b, kind: models, name: step-5, size: 4 KiB}}
safety: 52
liveness: {within: 240}
promises: {eventually: {guarantees: 240, L1: 240}}
