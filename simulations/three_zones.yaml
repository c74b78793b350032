story: three_zones
about: >-
  A trainer publishes a model of 100 MB for 17 nodes on three continents. Each chunk crosses into each of the two
  other zones about once, which `bytes_between_zones` shows.
peers:
  - {name: trainer, role: training, zone: america, region: america, up: 50 MB/s, down: 100 MB/s}
  - {count: 5, name: america, zone: america, region: america, up: 50 MB/s, down: 100 MB/s}
  - {count: 6, name: europe, zone: europe, region: europe, up: 50 MB/s, down: 100 MB/s}
  - {count: 6, name: asia, zone: asia, region: asia, up: 50 MB/s, down: 100 MB/s}
quick: 9
acquainted: true
network:
  carrier: fluid
  latency:
    regions: {near: 0.001, between: [[america, europe, 0.05], [america, asia, 0.075], [europe, asia, 0.1]]}
workload:
  - publish: {by: trainer, kind: models, name: best.pth, size: 100 MB, at: 5}
safety: 12
liveness: {within: 30}
promises: {eventually: {L1: 30}}
