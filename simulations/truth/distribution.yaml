study: distribution
family: broadcast
source: Mundinger, Weber, Weiss 2008 (equal uplinks, M + floor(log2 N) chunk times); Kumar and Ross 2006 (arbitrary bandwidths); the 1.10 bound is this project's own
note: >
  Production Transfer and Serving, configured so that a peer sends one chunk at a time. Downlinks are unlimited unless
  stated. The ratio is the time of the last copy divided by the theoretical minimum.
runs: 5
quick_runs: 1
setup: {down: null}
cases:
  - {case: "N=8 M=64", setup: {n: 8, m: 64}, quantities: &bounds {ratio: {published: "1.10", judge: at_most}, least ratio: {published: "1", statistic: lowest, judge: at_least}}}
  - {case: "N=16 M=64", setup: {n: 16, m: 64}, quantities: *bounds}
  - {case: "N=16 M=128", setup: {n: 16, m: 128}, quick_runs: 0, quantities: *bounds}
  - {case: "N=50 M=64", setup: {n: 50, m: 64}, runs: 2, quick_runs: 0, quantities: *bounds}
  - {case: "N=50 M=128", setup: {n: 50, m: 128}, runs: 1, quick_runs: 0, quantities: *bounds}
  - {case: "N=8 M=64, uplinks 1, 2 and 0.5, seed 2", setup: {n: 8, m: 64, up: [1.0, 2.0, 0.5], seed: 2.0}, quantities: *bounds}
  - {case: "N=8 M=64, downlinks of a quarter", setup: {n: 8, m: 64, down: 0.25}, quantities: *bounds}
