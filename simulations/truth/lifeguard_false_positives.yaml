study: lifeguard-false-positives
family: lifeguard
source: Dadgar, Phillips, Currey 2018, Lifeguard, section V, interval experiment
note: >
  128 members, of which C are blocked for D seconds repeatedly, with I seconds in between, for at least 33 s. A false
  positive is any member declaring dead one that was never blocked. The runs cycle through cells (C, D, I) from part
  of the paper's grid. Lifeguard is (alpha, beta) = (5, 6) with all features on, SWIM is (5, 1) with all off, and ours
  is the production default.
setup:
  measure: interval
  n: 128
  lasting: 33
  beta: 6
  health: true
  cells:
    - [16, 16.384, 0.064]
    - [4, 16.384, 0.064]
    - [8, 16.384, 0.256]
    - [32, 16.384, 0.256]
    - [16, 16.384, 0.256]
    - [4, 32.768, 0.064]
    - [8, 16.384, 1.024]
    - [16, 8.192, 0.064]
    - [32, 16.384, 1.024]
    - [4, 16.384, 0.256]
runs: 10
quick_runs: 0
cases:
  - quantities:
      Lifeguard's share of SWIM's: {published: "0.015", statistic: ratio, judge: at_most, bound: "0.05"}
      ours, of SWIM's: {published: "0.015", statistic: ratio, judge: at_most, bound: "0.05"}
      SWIM's, a run:
        published: "1"
        judge: at_least
        note: Not from the paper; the ratios are meaningless unless SWIM has some false positives.
