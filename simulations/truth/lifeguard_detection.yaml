study: lifeguard-detection
family: lifeguard
source: Dadgar, Phillips, Currey 2018, Lifeguard, section V, threshold experiment
note: >
  128 members, probe interval 1 s and timeout 0.5 s; 16 members are blocked simultaneously for 16.384 s. Medians over
  the blocked members of the seconds until the first, and the last, healthy member declares them dead. Settings mimic
  memberlist, which the paper measured: gossip to 3 peers every 0.2 s instead of on arrival, no allowance for a
  stalled observer, and no early member-list sync. Local health off means plain SWIM, without the buddy system.
setup: {measure: threshold, n: 128, blocked: 16, seconds: 16.384}
runs: 12
quick_runs: 2
cases:
  - case: "(5, 6) health on"
    setup: {alpha: 5, beta: 6, health: true}
    quantities:
      first detection: {published: "12.45", statistic: median}
      full dissemination: {published: "12.91", statistic: median}
  - case: "(5, 1) health off"
    setup: {alpha: 5, beta: 1, health: false}
    quantities:
      first detection: {published: "12.44", statistic: median}
      full dissemination: {published: "12.90", statistic: median}
  - case: "(4, 6) health on"
    setup: {alpha: 4, beta: 6, health: true}
    quantities:
      first detection: {published: "10.34", statistic: median}
      full dissemination: {published: "10.89", statistic: median}
