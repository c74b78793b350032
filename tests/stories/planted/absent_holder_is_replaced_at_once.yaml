peers:
  - {name: a}
  - {name: b, want: [games]}
  - {name: c, want: [games]}
  - {name: d}
workload:
  - publish: {by: a, kind: games, games: 10, size: 64 KiB, at: 10}
faults:
  - crash: {peer: b, at: 30, seconds: 90}
safety: 130
promises: {always: [no_needless_copy]}
