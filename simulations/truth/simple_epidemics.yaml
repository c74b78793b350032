study: simple-epidemics
family: epidemics
source: Demers et al. 1987, section 1.3; Pittel 1987; the expected cycle counts are this project's reference values
note: >
  Cycles until all sites have the update. Rumors never lose interest and are not forwarded on arrival; fanout is 1
  (for pull, fanout is 0 and every site pulls once per cycle).
setup: {epidemic: simple}
runs: 200
quick_runs: 10
batch: 20
cases:
  - {case: "push n=100", setup: {style: push, n: 100}, quantities: {cycles: "12.4"}}
  - {case: "push n=1000", setup: {style: push, n: 1000}, quantities: {cycles: "18.0"}}
  - {case: "push n=10000", setup: {style: push, n: 10000}, runs: 20, quick_runs: 0, quantities: {cycles: "23.0"}}
  - {case: "pull n=100", setup: {style: pull, n: 100}, quantities: {cycles: "9.9"}}
  - {case: "pull n=1000", setup: {style: pull, n: 1000}, quantities: {cycles: "13.7"}}
  - {case: "pull n=10000", setup: {style: pull, n: 10000}, runs: 20, quick_runs: 0, quantities: {cycles: "17.2"}}
  - {case: "push-pull n=100", setup: {style: push-pull, n: 100}, quantities: {cycles: "6.5"}}
  - {case: "push-pull n=1000", setup: {style: push-pull, n: 1000}, quantities: {cycles: "9.1"}}
  - {case: "push-pull n=10000", setup: {style: push-pull, n: 10000}, runs: 20, quick_runs: 0, quantities: {cycles: "11.4"}}
