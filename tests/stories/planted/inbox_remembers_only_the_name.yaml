peers:
  - {name: a, want: [files, models], share: [{kind: models, match: latest, after: best.pth}, {kind: files}, {kind: models}], ephemeral: true}
  - {name: b, want: [files, models], share: [{kind: models, match: latest, after: best.pth}, {kind: files}, {kind: models}]}
  - {name: c, deliver: [{kind: models, match: latest, once: true}, {kind: files, by_node: true}, {kind: models, once: true}]}
copies: 2
network: {latency: 0.02}
workload:
  - {save: {at: 8.53, by: a, kind: models, name: best.pth, size: 4 KiB}}
  - {save: {at: 8.56, by: a, kind: models, name: latest, size: 100}}
  - {take: {at: 14.09, by: all, kind: models, name: latest}}
  - {save: {at: 27.09, by: b, kind: models, name: best.pth, size: 4 KiB}}
  - {save: {at: 27.12, by: b, kind: models, name: latest, size: 100}}
safety: 43
