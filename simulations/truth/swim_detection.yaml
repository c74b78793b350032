study: swim-detection
family: swim
source: Das, Gupta, Motivala 2002, SWIM, sections 3.1, 4.3 and 5
note: >
  Production membership with round-robin probing. Updates travel only on pings and acks. A crash takes down the
  machine, so no connection reset reveals it. Measures the periods from the crash to the first probe of the crashed
  member.
setup: {measure: detection, n: 100}
runs: 400
quick_runs: 30
batch: 30
cases:
  - {case: "in step", quick_runs: 90, setup: {in_step: true}, quantities: {periods: "1.58"}}
  - case: "not in step"
    setup: {in_step: false}
    quantities: {periods: "1.0", share later than 1 period: "0.368"}
  - case: "round robin n=10"
    setup: {measure: round, n: 10, periods: 2000}
    runs: 5
    quick_runs: 1
    note: Bound of 2(n-1)-1 periods between two probes of one target by one member.
    quantities: {longest wait: {published: "17", statistic: highest, judge: at_most}}
