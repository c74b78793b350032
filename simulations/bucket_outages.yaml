story: bucket_outages
about: >-
  A cluster of spot machines keeps its data in a bucket, to which only the trainers have keys. The bucket fails
  while games and models are published, which must not disturb the peers. Then every machine loses its disk, and
  the bucket fails again in the middle of the recovery. In the end every wanted artifact is back.
peers:
  - {count: 2, role: training, name: trainer, ephemeral: true, bucket: {url: "s3://ringrift", interval_seconds: 10}}
  - {count: 4, role: selfplay, ephemeral: true}
quick: 6
seeds: [trainer-0]
copies: 2
network: {latency: {uniform: [0.002, 0.05]}, loss: 0.01}
workload:
  - publish: {by: {role: selfplay}, kind: games, name: games.db, size: 2 MB, at: 5, every: 6, until: 50, changed: 0.1, spread: 3}
  - publish: {by: trainer-0, kind: models, name: best.pth, size: 8 MB, at: 8, every: 15, until: 50, changed: 0.5}
faults:
  - bucket_outage: {at: 15, seconds: 25}
  - crash: {at: 110, peer: trainer-0, seconds: 5, machine: true, wipe: true}
  - crash: {at: 110, peer: trainer-1, seconds: 6, machine: true, wipe: true}
  - crash: {at: 110, peer: selfplay-0, seconds: 7, machine: true, wipe: true}
  - crash: {at: 110, peer: selfplay-1, seconds: 8, machine: true, wipe: true}
  - crash: {at: 110, peer: selfplay-2, seconds: 9, machine: true, wipe: true}
  - crash: {at: 110, peer: selfplay-3, seconds: 9, machine: true, wipe: true}
  - bucket_outage: {at: 120, seconds: 20, reason: "it limits the rate of requests (HTTP 429)"}
safety: 145
liveness: {within: 150}
promises:
  eventually: {L1: 120, L2: 30, L3: 140}
  sometimes: [BucketTrouble, BucketRecovered, bucket_outage, copied_from_third]
