study: swim-load
family: swim
source: Das, Gupta, Motivala 2002, SWIM, section 5
note: >
  Datagrams per member and period in an idle cluster, with production settings and no loss.
setup: {measure: load, periods: 60}
runs: 3
quick_runs: 1
cases:
  - {case: "n=16", setup: {n: 16}, quantities: {sent: "2.0", received: "2.0"}}
  - {case: "n=64", setup: {n: 64}, quantities: {sent: "2.0", received: "2.0"}}
  - {case: "n=256", setup: {n: 256}, quick_runs: 0, quantities: {sent: "2.0", received: "2.0"}}
