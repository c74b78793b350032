peers:
  - {name: a, share: [{kind: models, mirror: true, folders: [checkpoint-*], complete: trainer_state.json, settle_seconds: 1}], deliver: [{kind: models, folder: work}]}
  - {name: b, share: [{kind: models, mirror: true, folders: [checkpoint-*], complete: trainer_state.json, settle_seconds: 1}], deliver: [{kind: models, folder: work}]}
  - {name: c, share: [], deliver: [{kind: models}], bandwidth: {receive_bytes_per_second: 20000}}
workload:
  - {train: {at: 4.0, by: a, how: at once, rotate: 2, folder: false, best: false, size: 100000, saves: 2, every: 3}}
  - {wait_all: {at: 10.0, by: c}}
  - {clear: {at: 18.0, by: a}}
  - {train: {at: 19.0, by: a, how: at once, rotate: 2, folder: false, best: false, size: 100000, saves: 2, every: 7}}
  - {wait_all: {at: 33.0, by: c}}
  - {crash: {at: 41.0, by: a, seconds: 20}}
  - {wait_all: {at: 42.0, by: b}}
  - {train: {at: 43.0, by: b, how: at once, rotate: 2, folder: false, best: false, size: 100000, saves: 5, every: 7}}
  - {restart: {at: 58.36, by: a, seconds: 1}}
  - {wait_all: {at: 78.0, by: c}}
  - {drain: {at: 86.0, by: b, seconds: 8}}
  - {wait_all: {at: 87.0, by: a}}
  - {train: {at: 88.0, by: a, how: at once, rotate: 2, folder: false, best: false, size: 100000, saves: 3, every: 3}}
  - {wait_all: {at: 97.0, by: c}}
