"""`ringgossip simulate --explore`: run random stories, and print each kind of failure as a small story."""

from time import monotonic
from typing import Any

from ringgossip._base.text import quoted
from ringgossip.cli.output import emit, note
from ringgossip.cli.simulate.seeds import INTERRUPTED, ProgressPrinter, RunProgress
from ringgossip.simulation.debugging import Budget
from ringgossip.simulation.explore.drawing import Data
from ringgossip.simulation.explore.search import EXPLORATION, fault_of, shrink_story, story_text
from ringgossip.simulation.sweep import Batch, engine, sweep

EXPLORE_COMMAND = "ringgossip simulate --explore"
_MAX_NAMED = 10


def run(seeds: range, *, jobs: int, engine_name: str, scheduler: str | None, as_json: bool) -> int:
    """Run the story of each seed, and shrink the first seed of each kind of failure."""
    began, teller = monotonic(), ProgressPrinter(len(seeds), EXPLORE_COMMAND)
    with engine(engine_name, jobs, scheduler) as executor:
        batch = sweep(EXPLORATION, seeds, executor, jobs=jobs, heard=teller.heard, waiting=teller.waiting)
    teller.finish()
    seconds = monotonic() - began
    kinds: dict[str, list[int]] = {}
    for outcome in batch.failed:
        kinds.setdefault(fault_of(outcome), []).append(outcome.seed)
    faults, interrupted = [], batch.interrupted
    for fault, failing in kinds.items():
        budget = Budget(tries=0) if interrupted else Budget()
        faults.append({"fault": fault, "seeds": failing} | _shrunk(failing[0], budget))
        interrupted |= budget.interrupted
    said: dict[str, Any] = batch.as_dict() | {"seconds": round(seconds, 2), "faults": faults}
    if batch.resume_at is not None:
        said["resume"] = f"{EXPLORE_COMMAND} --seeds {batch.resume_at}..{seeds.stop - 1} --jobs {jobs}"
        said["resume"] += "" if engine_name == "processes" else f" --engine {engine_name}"
        said["resume"] += f" --scheduler {quoted(scheduler)}" if scheduler else ""
    emit(said, as_json, lambda: _text(batch, faults, seconds))
    if batch.broken:
        note(f"a worker was killed (too little memory for {jobs} at a time?): {batch.broken}")
    if "resume" in said:
        note(f"stopped; {len(batch.outcomes)} seeds are finished. Resume with:  {said['resume']}")
    return INTERRUPTED if interrupted else 0 if batch.passed else 1


def _shrunk(seed: int, budget: Budget) -> dict[str, Any]:
    shown = RunProgress()

    def tried(story: Data) -> None:
        steps = len(story["workload"]) + len(story["faults"])
        shown.say(f"shrinking seed {seed}: {steps} steps after {budget.used} tries")

    story, outcome = shrink_story(seed, budget, tried)
    shown.finish()
    about = f"Breaks {outcome.failure} with --seed {seed}."
    text = story_text({"story": story["story"], "about": about} | story)
    return {"seed": seed, "detail": outcome.detail, "yaml": text, "hash": outcome.hash, "tries": budget.used}


def _text(batch: Batch, faults: list[dict[str, Any]], seconds: float) -> str:
    lines = [f"explored {len(batch.outcomes)} of {len(batch.asked)} seeds in {seconds:.1f} s"]
    for each in faults:
        seeds = ", ".join(map(str, each["seeds"][:_MAX_NAMED]))
        seeds += f" and {len(each['seeds']) - _MAX_NAMED} more" if len(each["seeds"]) > _MAX_NAMED else ""
        lines += ["", f"BROKEN  {each['fault']} (seeds: {seeds})", f"# {each['detail']}"]
        lines += [f"# Save this story, and run: ringgossip simulate FILE --seed {each['seed']:d}"]
        lines.append(each["yaml"].rstrip())
    for seed in batch.differing:
        command = f"{EXPLORE_COMMAND} --seed {seed} --trace FILE"
        lines.append(f"DIFFERS seed {seed} gave two hashes: {command}, twice")
    if faults or batch.differing:
        lines += ["", f"This failed in {len(batch.failed) + len(batch.differing)} seeds: see above."]
    else:
        lines.append("Every guarantee held in every seed" + ("." if batch.passed else " that is finished."))
    return "\n".join(lines)
