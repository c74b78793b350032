story: liar
about: >-
  A member with valid credentials misbehaves in every supported way, and unauthenticated peers send invalid
  packets. All other members still converge on the correct data.
peers:
  - {count: 7, role: selfplay, want: all, name: peer}
  - {count: 1, stranger: true}
quick: 6
workload:
  - publish: {by: all, kind: models, name: best.pth, size: 4 MB, at: 5, every: 15, until: 40, changed: 0.5, spread: 8}
faults:
  - liar: {at: 3, peer: 2, rate: 8, seconds: 50}
  - knocking: {at: 10, peer: 0, rate: 40, seconds: 20}
safety: 45
# A peer that sent many bad chunks is distrusted for 300 s, so its own files cannot replicate sooner.
liveness: {within: 360}
promises:
  eventually: {L1: 330, L2: 90, L3: 340}
  sometimes: [chunk_refused, packet_refused, rule_broken, PeerProtocolError]
