study: rumor-formula
family: epidemics
source: Demers et al. 1987, section 1.4, residue s = exp(-(k+1)(1-s)) for feedback and coin
note: >
  n = 1000, push with feedback and coin. One active site acts at a time, because the formula's differential equations
  have no cycles.
setup: {epidemic: rumors, n: 1000, style: push, feedback: true, coin: true, alone: true}
runs: 200
quick_runs: 10
batch: 20
cases:
  - {case: "k=1", setup: {k: 1}, quantities: {residue: "0.203"}}
  - {case: "k=2", setup: {k: 2}, quantities: {residue: "0.0595"}}
  - {case: "k=3", setup: {k: 3}, quantities: {residue: "0.0198"}}
