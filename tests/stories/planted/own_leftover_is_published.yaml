peers:
  - {name: a, want: [models], share: [{kind: models, mirror: true}], ephemeral: true, deliver: [{kind: models, match: jdeunje/*}], zone: west}
  - {name: b, want: [models], ephemeral: true, deliver: [{kind: models, match: jdeunje/*}], zone: west}
  - {name: c, want: [], ephemeral: true}
  - {name: d, want: [], ephemeral: true, share: [{kind: models, match: jdeunje/*, mirror: true}]}
  - {name: e, want: [models], ephemeral: true, deliver: [{kind: models, match: jdeunje/*}]}
copies: 2
network: {latency: 0.002}
workload:
  - {save: {at: 12.03, by: a, kind: models, name: step-2, size: 6 MiB}}
  - {publish: {at: 24.06, by: a, kind: models, name: step-2, size: 6 MiB}}
  - {replace: {at: 50.56, peers: a, backup: 15.17, seconds: 8}}
safety: 102
