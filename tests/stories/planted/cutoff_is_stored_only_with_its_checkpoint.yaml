peers:
  - {name: a, want: [], retention: [{kind: models, match: step-*, newest: 1, authors: all}], ephemeral: true, joined: true, bucket: {url: 'file:///bucket', interval_seconds: 5, prune: true}}
  - {name: b, want: [], retention: [{kind: models, match: step-*, newest: 1, authors: all}], ephemeral: true, joined: true, bucket: {url: 'file:///bucket', interval_seconds: 5, prune: true}}
  - {name: c, want: [models], ephemeral: true, joined: true, bucket: {url: 'file:///bucket', interval_seconds: 5, prune: true}}
  - {name: d, want: [], bucket: {url: 'file:///bucket', interval_seconds: 5, prune: true}}
  - {name: e, want: [models]}
copies: 2
network: {latency: 0.02}
workload:
  - {publish: {at: 30.03, by: a, kind: models, name: step-4, size: 4 KiB}}
  - {terminate: {at: 38.03, peers: a}}
  - {publish: {at: 39.03, by: b, kind: models, name: step-4, size: 4 KiB}}
  - {publish: {at: 43.03, by: b, kind: models, name: step-5, size: 4 KiB}}
  - {publish: {at: 50.03, by: b, kind: models, name: step-9, size: 4 KiB}}
  - {terminate: {at: 130.03, peers: b}}
  - {replace: {at: 130.03, peers: c}}
  - {replace: {at: 130.03, peers: d}}
  - {replace: {at: 130.03, peers: e}}
faults:
  - {bucket_outage: {at: 38.03, seconds: 30}}
safety: 151
