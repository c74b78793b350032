# Settings, each with what the users' programs do under them. `playing.py` explains the notation.
#
# Unless a setup says otherwise, the trainer `a` mirrors models from `out/`, and the reader `b` delivers
# them to `in/`. `share` and `retention` are the trainers' keys; `deliver` and `keep` are the reader's.
# `may` lists the kinds that the trainers may publish, by default all.

programs:
  overwrites: &overwrites [best.pth, best.pth, best.pth]
  steps: &steps [step-1.pt, step-2.pt, step-3.pt]
  rotates: &rotates [step-1.pt, step-2.pt -step-1.pt, step-3.pt -step-2.pt]
  markers: &markers [step-1.pt step-1.done=, step-2.pt step-2.done=, step-3.pt step-3.done=]
  pointer: &pointer [step-1.pt latest=step-1.pt, step-2.pt latest=step-2.pt, step-3.pt latest=step-3.pt]
  best: &best [step-1.pt latest_best=step-1.pt, step-2.pt, step-3.pt, latest_best=step-3.pt]
  sidecars: &sidecars
    - best.pth best.pth.sha256=1 best.pth.meta.json=1
    - best.pth best.pth.sha256=2 best.pth.meta.json=2
  trainer: &trainer
    - checkpoint-1/model.bin checkpoint-1/trainer_state.json=1
    - checkpoint-2/model.bin checkpoint-2/trainer_state.json=2
    - checkpoint-3/model.bin checkpoint-3/trainer_state.json=3 -checkpoint-1
  epochs: &epochs
    - epoch-1/model.pt epoch-1/optimizer.pt
    - epoch-2/model.pt epoch-2/optimizer.pt
  mixed: &mixed
    - policy.onnx best-0.9/model.pt loss-0.25.ckpt checkpoint-1/model.pt run/best.pth
  clutter: &clutter
    - best.pth best_optimizer.pth wandb/a.bin scratch/b.pt run/scratch/c.pt logs/d.txt=1 run/logs/e.txt=1 f.tmp
  games: &games [selfplay.jsonl+, selfplay.jsonl+]
  replaced: &replaced ["c: selfplay.jsonl+", "c: replaced selfplay.jsonl+"]

setups:
  # --- share: ---------------------------------------------------------------------------------------
  share, overwritten: {share: [{}], steps: *overwrites}
  share, rotated: {share: [{}], steps: *rotates}
  share, renamed: {share: [{}], steps: [candidate.pth, candidate.pth=>best.pth]}
  share, with markers: {share: [{}], steps: *markers}
  share, with a link: {share: [{}], steps: [step-1.pt last.pt->step-1.pt, step-2.pt last.pt->step-2.pt]}
  share, with an emptied report: {share: [{}], steps: [model.pt failed.txt=1, model.pt failed.txt=, model.pt failed.txt=]}
  share match: {share: [{match: ["*.onnx", "*.pth"]}], steps: *mixed}
  share match of a temporary name: {share: [{match: "*.tmp"}], steps: *clutter}
  exclude: {share: [{exclude: ["*_optimizer.pth", wandb, /scratch, run/logs]}], steps: *clutter}
  exclude at any depth: {share: [{exclude: ["**/logs/*.txt"]}], steps: *clutter}
  settle_seconds: {share: [{settle_seconds: 30}], steps: [best.pth, pause]}
  metadata: {share: [{metadata: {board_type: hex8, num_players: 2}}], steps: [best.pth]}
  sidecars: {share: [{sidecars: [.sha256, .meta.json]}], steps: *sidecars}
  sidecars, outdated: {share: [{sidecars: [.sha256]}], steps: [best.pth best.pth.sha256=1, best.pth]}
  folders: {share: [{match: "checkpoint-*", folders: true}], steps: *trainer}
  folders, with a marker and a link inside:
    share: [{folders: "step-*"}]
    steps: [step-1/model.pt step-1/last.pt->model.pt step-1/DONE= notes.txt=1]
  complete:
    share: [{mirror: true, folders: "step-*", complete: state.json}]
    steps: [step-1/model.pt, step-1/state.json=1, step-2/model.pt -step-1, step-2/state.json=2]
  as: {share: [{match: "step-*.pt", as: policy.pt}], steps: *steps}
  as, with markers: {share: [{match: "step-*", as: policy.pt}], steps: *markers}
  as, with a marker first: {share: [{match: "step-*", as: policy.pt}], steps: [step-1.started=, step-1.pt]}
  as, of folders: {share: [{match: "epoch-*", folders: true, as: policy}], steps: *epochs}
  after:
    share: [{folders: "global_step*", exclude: [current]}, {match: current, after: "global_step*"}]
    steps: [current=global_step1, global_step1/model.pt current=global_step1, global_step2/model.pt current=global_step2]
  after, for markers:
    share: [{match: "*.pt"}, {match: "*.done", after: "step-*.pt"}]
    steps: [step-1.pt step-1.done=ok, step-2.pt step-2.done=ok]
  fetch:
    share: [{match: "*.pth", fetch: "localhost:far"}]
    steps: [../far/best.pth ../far/notes.txt=1 pause pause pause pause]
  games: {kind: games, share: [{}], steps: *games}
  games, rotated: {kind: games, share: [{}], steps: [games.jsonl+, games.jsonl=>games.jsonl.1 games.jsonl+]}
  hold: {kind: games, share: [{hold: true}], steps: [selfplay.db+, selfplay.db+]}
  arrays by node:
    kind: npz
    share: [{match: "*/tdata/*.npz"}]
    deliver: [{by_node: true}]
    steps: [net/tdata/a.npz net/vdata/b.npz, "c: net/tdata/a.npz"]
  logs: {kind: files, share: [{}], steps: [train.log+ READY=, train.log+]}

  # --- mirror: true ---------------------------------------------------------------------------------
  mirror, rotated: {steps: *rotates}
  mirror, cleared: {steps: [step-1.pt, step-2.pt, -step-1.pt -step-2.pt pause]}
  mirror, with a pointer:
    steps: [step-1.pt latest=step-1.pt, step-2.pt latest=step-2.pt -step-1.pt]
  mirror, with a pointer to a deleted step:
    steps: [step-1.pt latest_best=step-1.pt, step-2.pt -step-1.pt pause]
  mirror, with markers:
    steps: [step-1/model.pt step-1/DONE=, step-2/model.pt step-2/DONE= -step-1]
  mirror, with checksums: {steps: *sidecars}
  mirror, with a link to a folder:
    steps: [checkpoint-1/model.pt last->checkpoint-1, checkpoint-2/model.pt last->checkpoint-2 -checkpoint-1]
  mirror, with an emptied report:
    steps: [model.pt failed.txt=1, model.pt failed.txt=, model.pt failed.txt=, model.pt failed.txt=4, model.pt failed.txt=]
  mirror, with an emptied model: {steps: [policy.onnx, policy.onnx=, policy.onnx=, policy.onnx]}
  mirror, with an emptied pointer: {steps: [step-1.pt latest=step-1.pt, latest=, latest=]}
  mirror of checkpoint folders: {steps: *trainer}
  mirror without folders: {share: [{mirror: true, folders: false}], steps: *trainer}
  mirror of arrays: {kind: npz, steps: [data-1.npz, data-2.npz -data-1.npz]}

  # --- deliver: -------------------------------------------------------------------------------------
  deliver match: {deliver: [{match: "*.onnx", run: log}], steps: *mixed}
  deliver match inside a scored folder: {deliver: [{match: "*.pt"}], steps: *mixed}
  deliver match of folders: {deliver: [{match: ["checkpoint-*", "run/*"]}], steps: *mixed}
  deliver by the first rule: {deliver: [{match: "*.onnx", link: true}, {}], steps: *mixed}
  deliver to two folders: {deliver: [{match: "step-*"}, {match: latest, folder: in/pointers}], steps: *pointer}
  link: {deliver: [{link: true}], steps: *overwrites}
  link, rotated: {deliver: [{link: true}], steps: *rotates}
  link, with sidecars: {share: [{sidecars: [.sha256]}], deliver: [{link: true}], steps: *sidecars}
  link, with a pointer: {deliver: [{link: true}], steps: *pointer}
  link, with a pointer that goes back: {deliver: [{link: true}], steps: [step-1.pt, step-2.pt latest=step-2.pt, latest=step-1.pt]}
  link to files that are saved together: {deliver: [{link: true}], steps: [actor.pt critic.pt, actor.pt critic.pt]}
  link to a folder that is saved with a file:
    share: [{mirror: true, folders: policy}]
    deliver: [{link: true, match: policy}, {}]
    steps: [policy/actor.bin policy/critic.bin meta.json=1, policy/actor.bin policy/critic.bin meta.json=2]
  games of a replaced machine: {kind: games, share: [{}], steps: *replaced}
  second_paths: {kind: games, share: [{}], deliver: [{second_paths: false}], steps: *replaced}
  games as copies in one folder: {kind: games, share: [{}], deliver: [{link: false, by_node: false}], steps: *games}
  two trainers: {steps: [best.pth, "c: best.pth", best.pth]}
  by_node: {deliver: [{by_node: true}], steps: [best.pth, "c: best.pth"]}
  deleted by the reader: {steps: [best.pth, "b: -best.pth"]}
  once: {deliver: [{once: true}], steps: [best.pth, "b: -best.pth", best.pth]}
  once, for folders:
    share: [{match: "tested/*", folders: true}]
    deliver: [{match: "tested/*", once: true}]
    steps: [tested/net-1/model.bin, "b: tested/net-1=>accepted", tested/net-2/model.bin]
  a file in the way: {steps: ["b: best.pth", best.pth]}
  replace: {deliver: [{replace: true}], steps: ["b: best.pth", best.pth]}
  run: {deliver: [{run: log}], steps: [step-1.pt step-2.pt, step-3.pt, step-3.pt]}
  run, with a pointer: {deliver: [{match: latest, run: log}, {}], steps: *pointer}
  run, with markers: {deliver: [{match: "step-*", run: log, link: true}], steps: *markers}
  run_timeout_seconds: {deliver: [{run: [sleep, "600"], run_timeout_seconds: 1}], steps: [best.pth]}

  # --- retention: and keep: -------------------------------------------------------------------------
  versions: {retention: [{match: best.pth, versions: 3}], steps: *overwrites}
  one version: {retention: [{versions: 1}], steps: *overwrites}
  seconds: {retention: [{match: "step-*", seconds: 30}], steps: [step-1.pt best.pth, pause pause pause]}
  seconds, with a pointer:
    retention: [{match: "step-*", seconds: 30}]
    steps: [step-1.pt latest=step-1.pt, pause pause pause, step-2.pt latest=step-2.pt]
  newest: {share: [{}], retention: [{match: "step-*", newest: 2}], steps: *steps}
  newest, of single files in folders: {share: [{}], retention: [{match: "epoch-*/*", newest: 1}], steps: *epochs}
  newest, with sidecars:
    share: [{sidecars: [.sha256]}]
    retention: [{newest: 1}]
    steps: [step-1.pt step-1.pt.sha256=1, step-2.pt step-2.pt.sha256=2]
  newest, with markers: {share: [{}], retention: [{match: "step-*", newest: 1}], steps: *markers}
  newest, with markers in a mirror: {retention: [{match: "step-*", newest: 2}], steps: *markers}
  newest, of markers only: {share: [{}], retention: [{match: "*.done", newest: 1}], steps: *markers}
  newest, with a pointer: {retention: [{match: "step-*", newest: 1}], steps: *best}
  newest, with a pointer that comes first:
    retention: [{match: "step-*", newest: 1}]
    steps: [latest_best=step-1.pt, step-1.pt latest_best=step-1.pt, step-2.pt]
  newest, with pointers by number and by path:
    retention: [{match: "iter_*", newest: 1}]
    steps:
      - iter_0000001/model.pt latest_iteration.txt=1
      - iter_0000002/model.pt last_checkpoint=/workspace/out/iter_0000002
      - iter_0000003/model.pt
      - iter_0000004/model.pt
  newest, with after:
    share: [{match: "step-*"}, {match: latest_best, after: "step-*"}]
    retention: [{match: "step-*", newest: 1}]
    steps: *best
  newest, with after and markers:
    share: [{match: "step-*"}, {match: best, after: "step-*"}]
    retention: [{match: "step-*", newest: 1}]
    steps: [step-1.pt step-1.done= best=step-1.pt, step-2.pt step-2.done=]
  newest, with markers that are pointers:
    share: [{match: "*.pt"}, {match: "*.done", after: "step-*.pt"}]
    retention: [{match: "step-*", newest: 1}]
    steps: *markers
  authors:
    share: [{}]
    retention: [{match: "step-*", newest: 2, authors: all}]
    steps: [step-1.pt, step-2.pt, "c: step-3.pt", "c: step-4.pt"]
  authors, with markers:
    share: [{}]
    retention: [{match: "step-*", newest: 1, authors: all}]
    steps: [step-1.pt step-1.done=, "c: step-2.started=", "c: step-2.pt step-2.done="]
  keep, with markers: {share: [{}], keep: [{newest: 1}], deliver: [{link: true}], steps: [step-1.pt step-1.done=]}

  commits:
    share: &commits [{mirror: true, commits: true}]
    steps: [actor.pt critic.pt commit, actor.pt, critic.pt commit]
  commits, with a rotation and a symlink:
    share: *commits
    steps:
      - step-1/model.pt last->step-1 latest=step-1 commit
      - step-2/model.pt last->step-2 latest=step-2 -step-1
      - commit

  dedupe:
    kind: games
    share: [{dedupe: true}]
    deliver: [{dedupe: true}]
    steps:
      - 'job.jsonl={"game":1}\n'
      - 'c: copy.jsonl={"game":1}\n'
      - 'b: own.jsonl={"game":2}\n'
      - 'other.jsonl={"game":2}\n'
      - other.jsonl+
      - "c: copy.jsonl+"

  deliver exclude:
    deliver: [{exclude: ["*_optimizer.pth", wandb, /scratch, run/logs]}]
    steps: *clutter
  dedupe, of models:
    share: [{dedupe: true}]
    deliver: [{dedupe: true}]
    steps: [best.pth=1, "c: best.pth=1", "c: best.pth=2", best.pth=3]

  # --- queues and inboxes ---------------------------------------------------------------------------
  queue:
    kind: rollouts
    share: &outbox [{outbox: true}]
    deliver: &inbox [{once: true, by_node: true}]
    steps: [one.bin deep/two.bin, "b: -a/one.bin", "c: one.bin", "b: -a/deep/two.bin"]
  queue, with an item that is written again:
    kind: rollouts
    share: *outbox
    deliver: *inbox
    steps: [item.bin, item.bin, "b: -a/item.bin"]
  queue, with appended lines:
    kind: rollouts
    share: *outbox
    deliver: *inbox
    steps: [items.jsonl+, items.jsonl+, "b: -a/items.jsonl"]
  once, rotated: {deliver: [{once: true}], steps: *rotates}
  once with replace, rotated: {deliver: [{once: true, replace: true}], steps: *rotates}

  # --- names of your own ----------------------------------------------------------------------------
  data set:
    kind: dataset
    steps:
      - train/part-0.bin train/part-1.bin train/_SUCCESS= cache/ default->train current->train/part-1.bin
      - train/part-2.bin current->train/part-2.bin -train/part-1.bin -cache pause
  unusual names: {kind: dataset, steps: ["pass@1/aux.json={} größe.bin"]}
  two workers: {kind: rollouts, may: [rollouts], share: [{}], steps: [batch.bin, "c: batch.bin"]}
  two workers, in one folder:
    kind: rollouts
    may: [rollouts]
    share: [{}]
    deliver: [{by_node: false}]
    steps: [batch.bin, "c: batch.bin"]

  # --- checkpoints ----------------------------------------------------------------------------------
  next checkpoint, of folders:
    steps: [step-1/model.pt step-1/optimizer.pt, "b: next", step-2/model.pt step-2/optimizer.pt, "b: next"]
  next checkpoint, of files:
    steps: [model-1.pt optimizer-1.pt last.pt, "b: next", model-2.pt optimizer-2.pt last.pt, "b: next"]
  next checkpoint, overwritten: {steps: [model.pt, "b: next", model.pt, "b: next", model.pt, "b: next"]}
  skipped inside a checkpoint:
    deliver: [{exclude: [optimizer.pt]}]
    steps: [checkpoint-1/model.pt checkpoint-1/optimizer.pt checkpoint-1/trainer_state.json=1]
  excluded inside a checkpoint:
    share: [{mirror: true, exclude: [optimizer.pt]}]
    steps: [checkpoint-1/model.pt checkpoint-1/optimizer.pt checkpoint-1/trainer_state.json=1]
  newest, of files with one step:
    retention: [{newest: 1}]
    steps: [actor-1.pt critic-1.pt, actor-2.pt critic-2.pt]
  mirror of two series: {steps: [run-1/step-1.pt, run-2/step-1.pt, run-2/step-2.pt -run-2/step-1.pt, -run-1 pause]}

  # --- what is not sent, and what stays -------------------------------------------------------------
  secrets: {kind: files, share: [{}], steps: [train.log+ .env=KEY=1 run/.netrc=1 .git/config=1]}
  secrets, spelled out: {kind: files, share: [{match: ["*", .env]}], steps: [train.log+ .env=KEY=1 .netrc=1]}
  truncated: {kind: dataset, steps: ["index.json=[1]", "index.json=[1,", "index.json=[1,2]"]}
  games, begun anew: {kind: games, share: [{}], steps: [selfplay.db+, -selfplay.db selfplay.db+]}
