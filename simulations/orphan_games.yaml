story: orphan_games
about: >-
  A rented node holds games that no peer wants by default. After an ORPHAN_GAMES_DETECTED signal, another node
  downloads them before the machine is terminated.
peers:
  - {count: 3, role: selfplay, want: [], up: 5 MB/s, down: 20 MB/s}
  - {count: 1, role: selfplay, want: [], provider: vast, name: vast, up: 2 MB/s, down: 20 MB/s}
copies: 0
network: {carrier: pieces}
workload:
  - publish: {by: vast-0, kind: games, name: games.db, size: 4 MB, at: 5}
  - publish: {by: vast-0, kind: games, name: more.db, size: 3 MB, at: 6}
  - signal: {peers: selfplay-1, word: ORPHAN_GAMES_DETECTED, node: vast-0, at: 20}
  - terminate: {peers: vast-0, at: 30}
safety: 50
liveness: {within: 60}
promises:
  eventually: {L1: 10, L2: 30}
  sometimes: [OrphanGamesDetected, OrphanGamesRegistered]
  limits: {copies_lost_with_machines: 0}
