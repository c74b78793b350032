story: news_under_loss
about: >-
  Fifty nodes learn of a new checkpoint under 10 % packet loss. Sweep network.loss, settings.rumors and
  settings.gossip.
acquainted: true
peers: 50
quick: 8
network: {latency: 0.02, loss: 0.1}
workload:
  - publish: {by: 0, kind: models, name: best.pth, size: 1 KB, at: 2}
safety: 5
promises:
  always: [no_false_death]
  eventually: {L1: 20, L2: 20, L3: 60}
