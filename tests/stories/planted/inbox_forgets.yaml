peers:
  - {name: a, deliver: [{kind: models, match: latest, once: true}, {kind: models, by_node: true}]}
copies: 2
network: {latency: 0.02}
workload:
  - {publish: {at: 26.03, by: a, kind: models, name: latest}}
  - {take: {at: 30.03, by: all, kind: models, name: latest}}
safety: 66
