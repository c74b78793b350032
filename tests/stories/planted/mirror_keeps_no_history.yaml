peers:
  - {name: a, share: [{kind: models, mirror: true}]}
  - {name: b, want: [models]}
workload:
  - checkpoints: {by: a, files: ['step-{n}/model', 'step-{n}/state'], size: 4 KiB, keep: 1, saves: 4}
safety: 80
