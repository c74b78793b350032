peers:
  - {name: a, want: [models], retention: [{kind: models, match: step-*, seconds: 3600, newest: 1, authors: all}], share: [{kind: models, match: latest, after: step-*}, {kind: models}]}
  - {name: b, want: [models], retention: [{kind: models, match: step-*, seconds: 3600, newest: 1, authors: all}], share: [{kind: models, match: latest, after: step-*}, {kind: models}]}
  - {name: c, want: [models], deliver: [{kind: models, match: latest, once: true}, {kind: models, by_node: true}], keep: [{kind: models, newest: 2}]}
  - {name: d, want: [models], deliver: [{kind: models, once: true, by_node: true}], keep: [{kind: models, bytes: 1 KiB}]}
copies: 3
network: {latency: 0.002}
workload:
  - {save: {at: 7.0, by: a, kind: models, name: step-2, size: 4 KiB}}
  - {save: {at: 7.5, by: b, kind: models, name: step-3, size: 4 KiB}}
  - {save: {at: 17.56, by: b, kind: models, name: step-5, size: 4 KiB}}
safety: 56
