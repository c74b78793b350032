# seed: 670363
# guarantee: a slow node still gets checkpoints
# fault: slow_served: expiry cancelled every download of a series
# cause: the mirror takes the older, renamed file for the successor of the deleted step-11. The slow node has
#   that file, so `checkpoints/rules/copies/expired_downloads.py` stops its download. `rollback` brings step-11 back.
peers:
  - {name: a, retention: [{kind: models, match: step-*, newest: 1, authors: all}], share: [{kind: models, match: izxk/*, mirror: true, commits: true}, {kind: models, mirror: true}]}
  - {name: b}
  - {name: d, want: [models], down: 25 KB/s}
seeds: all
copies: 2
network: {latency: 0.002, carrier: fluid}
settings: {membership: {probe_interval: 4, probe_timeout: 1, suspicion_alpha: 1.25, suspicion_beta: 2}, replicas: {evict_interval: 6, pledge: 25, grace: 10, leaving: 60}, rules: {interval: 15, ephemeral_interval: 10, repair_after_seconds: 40}}
workload:
  - {save: {at: 57.53, by: a, kind: models, name: step-10, size: 64 KiB, chunk_size: 16 KiB}}
  - {save: {at: 58.03, by: a, kind: models, name: step-11, size: 64 KiB}}
  - {rename: {at: 61.03, by: a, kind: models, name: step-10, to: old-step-10}}
  - {delete: {at: 69.03, by: a, kind: models, name: step-11}}
faults:
  - {power_cut: {at: 57.5, seconds: 2}}
safety: 101
liveness: {within: 240}
promises: {eventually: {guarantees: 240, L1: 240}}
