study: rumors
family: epidemics
source: Demers et al. 1987, Epidemic algorithms for replicated database maintenance, tables 1 to 3
note: >
  n = 1000, uniformly random partner, synchronous cycles, one update. Rumors with fanout 1 (for pull, fanout is 0 and
  every site pulls once per cycle), no forwarding on arrival, no limit on rounds, and feedback counted per round.
  Theory is exp(-traffic). The paper's t_ave could not be reproduced and is not listed.
setup: {epidemic: rumors, n: 1000}
runs: 300
quick_runs: 12
batch: 20
cases:
  - {case: "push feedback counter k=1", setup: {style: push, feedback: true, k: 1}, quantities: {residue: "0.18", traffic: "1.7", t_last: "16.8"}}
  - {case: "push feedback counter k=2", setup: {style: push, feedback: true, k: 2}, quantities: {residue: "0.037", traffic: "3.3", t_last: "16.9"}}
  - {case: "push feedback counter k=3", setup: {style: push, feedback: true, k: 3}, quantities: {residue: "0.011", traffic: "4.5", t_last: "17.4"}}
  - {case: "push feedback counter k=4", setup: {style: push, feedback: true, k: 4}, quantities: {residue: "0.0036", traffic: "5.6", t_last: "17.5"}}
  - {case: "push feedback counter k=5", setup: {style: push, feedback: true, k: 5}, quantities: {residue: "0.0012", traffic: "6.7", t_last: "17.7"}}
  - {case: "push blind coin k=1", setup: {style: push, coin: true, k: 1}, runs: 2000, quick_runs: 200, quantities: {residue: "0.96", traffic: "0.04", t_last: "38"}}
  - {case: "push blind coin k=2", setup: {style: push, coin: true, k: 2}, quantities: {residue: "0.20", traffic: "1.6", t_last: "33"}}
  - {case: "push blind coin k=3", setup: {style: push, coin: true, k: 3}, quantities: {residue: "0.060", traffic: "2.8", t_last: "32"}}
  - {case: "push blind coin k=4", setup: {style: push, coin: true, k: 4}, quantities: {residue: "0.021", traffic: "3.9", t_last: "32"}}
  - {case: "push blind coin k=5", setup: {style: push, coin: true, k: 5}, quantities: {residue: "0.008", traffic: "4.9", t_last: "32"}}
  - {case: "pull feedback counter k=1", setup: {style: pull, feedback: true, k: 1}, quantities: {residue: "3.1e-2", traffic: "2.7", t_last: "17.6"}}
  - {case: "pull feedback counter k=2", setup: {style: pull, feedback: true, k: 2}, quantities: {residue: "5.8e-4", traffic: "4.5", t_last: "15.4"}}
  - {case: "pull feedback counter k=3", setup: {style: pull, feedback: true, k: 3}, quantities: {residue: "4.0e-6", traffic: "6.1", t_last: "14.0"}}
