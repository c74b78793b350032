# seed: 91852
# guarantee: space comes back
# fault: space_returns: more versions stay than `versions` keeps
# cause: the restored author signs number 1 a second time, and then signs that content again as number 2.
#   Its own copy under number 1 has no claim, but is never removed.
peers:
  - {name: a, want: [models]}
  - {name: b, want: [models]}
  - {name: c, want: [], deliver: [{kind: models}]}
  - {name: d, want: [], deliver: [{kind: models}]}
seeds: all
copies: 2
network: {latency: 0.1}
settings: {membership: {probe_interval: 4, probe_timeout: 1, suspicion_alpha: 1.25, suspicion_beta: 2}, replicas: {evict_interval: 6, pledge: 25, grace: 10, leaving: 60}, rules: {interval: 15, ephemeral_interval: 10, repair_after_seconds: 0}}
workload:
  - {publish: {at: 13.0, by: a, kind: models, name: best.pth, size: 4 KiB}}
  - {replace: {at: 17.0, peers: a, backup: 5.1, seconds: 1}}
  - {publish: {at: 20.0, by: a, kind: models, name: best.pth, size: 4 KiB}}
  - {publish: {at: 28.06, by: a, kind: models, name: best.pth, size: 4 KiB}}
safety: 64
liveness: {within: 240}
promises: {eventually: {guarantees: 240, L1: 240}}
