# A checkpoint that was rotated away during a wait must not stand in for earlier ones that are lost.
peers:
  - {repair_after_seconds: 40, disk: {history_bytes: 100000}, name: a, share: [{kind: models, mirror: true, folders: [checkpoint-*], complete: trainer_state.json, settle_seconds: 1}], deliver: [{kind: models, folder: work}], bandwidth: {send_bytes_per_second: 20000}}
  - {repair_after_seconds: 40, disk: {history_bytes: 100000}, name: b, share: [{kind: models, mirror: true, folders: [checkpoint-*], complete: trainer_state.json, settle_seconds: 1}], deliver: [{kind: models, folder: work}], bandwidth: {send_bytes_per_second: 20000}}
  - {repair_after_seconds: 40, disk: {history_bytes: 100000}, name: c, share: [], deliver: [{kind: models}]}
workload:
  - {train: {at: 4.0, by: a, how: slowly, rotate: 2, folder: true, best: true, size: 100000, saves: 5, every: 3}}
  - {wait_all: {at: 19.0, by: c}}
  - {evaluate: {at: 27.0, by: all}}
  - {train: {at: 28.0, by: a, how: slowly, rotate: 2, folder: true, best: true, size: 100000, saves: 2, every: 7}}
  - {crash: {at: 39.08, by: a, seconds: 1}}
  - {wait_all: {at: 42.0, by: c}}
  - {crash: {at: 42.0, by: a, seconds: 20}}
  - {wait_all: {at: 43.0, by: b}}
  - {train: {at: 44.0, by: b, how: slowly, rotate: 2, folder: true, best: true, size: 100000, saves: 2, every: 3, first: 1}}
  - {wait_all: {at: 50.0, by: c}}
  - {crash: {at: 50.0, by: a, seconds: 70}}
  - {train: {at: 52.0, by: b, how: slowly, rotate: 2, folder: true, best: true, size: 100000, saves: 3, every: 7}}
  - {expire: {at: 107.0, by: b}}
