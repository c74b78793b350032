story: blocked_ways
about: >-
  Two nodes lose their direct route, then each fallback in turn (HTTPS, ssh, and a relay through a third node
  that stores nothing). Transfers continue on the next route, and resume within a minute of the direct route's
  return.
peers:
  - {role: selfplay, name: giver, udp_blocked: true}
  - {role: selfplay, name: taker, udp_blocked: true}
  - {name: third, want: [], receive: []}
quick: 3
seeds: [third]
workload:
  - publish: {by: giver, kind: models, name: best.pth, size: 2 MB, at: 5, every: 20, until: 290, changed: 0.5}
faults:
  - partition: {at: 12, group: [giver], others: [taker], seconds: 288}
  - detour: {at: 12, group: [giver], others: [taker], delay: 0.01, seconds: 50}
  - detour: {at: 62, group: [giver], others: [taker], delay: 0.05, seconds: 50}
  - detour: {at: 112, group: [giver], others: [taker], delay: 0.03, seconds: 50}
safety: 302
liveness: {within: 60}
promises:
  eventually: {L1: 60, L2: 60}
  sometimes: [ArtifactCompleted]
  limits: {false_deaths: 0}
