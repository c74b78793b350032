study: swim-infection
family: swim
source: Das, Gupta, Motivala 2002, SWIM, section 4.1, x(t) = n / (1 + (n-1) exp(-(2-1/n) t))
note: >
  Number of members, out of n = 500, that have an update carried on pings and acks. As the formula assumes, each
  member probes as a Poisson process with a mean of once per period, and delivery is instant. (Real members probe
  exactly once per period. The update then grows as exp(1.6 t), because a member that learns it from an ack waits a
  whole period before its next probe.)
setup: {measure: infection, n: 500, told: 100}
runs: 40
quick_runs: 4
batch: 4
cases:
  - case: "from 1"
    note: >
      The formula describes the mean. Chance among the first few infections delays real curves by up to half a period, so the middle
      of the curve is measured from the moment when 25 members are infected.
    setup: {first: 1, moments: [1]}
    quantities: {know after 1: "7.28"}
  - case: "from 25"
    setup: {first: 25, moments: [0.5, 1, 1.5, 2, 3]}
    quantities:
      know after 0.5: "62.5"
      know after 1: "139.8"
      know after 1.5: "256.6"
      know after 2: "370.5"
      know after 3: "477.4"
