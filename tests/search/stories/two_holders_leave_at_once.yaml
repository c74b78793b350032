peers:
  - {name: a, share: [{kind: games}], copies: 1}
  - {name: b, deliver: [{kind: games}], copies: 1}
  - {name: c, deliver: [{kind: games}], copies: 1}
workload:
  - save: {at: 4, by: a, kind: games, name: one.jsonl, games: 12}
  - give_back: {at: 10, by: a}
  - give_back: {at: 20, by: b, seconds: 5}
  - give_back: {at: 20, by: c, seconds: 5}
