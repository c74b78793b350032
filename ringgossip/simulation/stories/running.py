"""Run a story for one seed: a safety phase, a liveness phase, and a verdict.

    run = run_story(read_story(path), seed=7)
    run.passed, run.hash, run.promises, run.measures, run.history

The safety phase runs the workload, the story's faults and the seed's random faults, and checks the `always`
promises after every step. In the liveness phase, faults stop, a random subset of the cluster is healed, and
each `eventually` promise must become true by its deadline. Source of the two phases: TigerBeetle's simulator
(VOPR).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from random import Random
from traceback import extract_tb
from typing import TYPE_CHECKING, Any

from ringgossip.simulation.checks.cost import CostChecks
from ringgossip.simulation.checks.invariants import (
    PromiseBroken,
    Quiet,
    copy_problems,
    data_problems,
    placement_problems,
    view_problems,
)
from ringgossip.simulation.checks.lifecycle import LifecycleChecks, health_problems
from ringgossip.simulation.checks.periodic import BoundChecks, MemberChecks, RuleChecks, target_problems
from ringgossip.simulation.checks.progress import ProgressChecks
from ringgossip.simulation.faults import Fault
from ringgossip.simulation.faults.plans import as_data, draw_plan
from ringgossip.simulation.kernel import TraceLine, reduced_gc
from ringgossip.simulation.oracle import GUARANTEES
from ringgossip.simulation.oracle.safety import Violation
from ringgossip.simulation.stories.lifecycle_tasks import Users
from ringgossip.simulation.stories.measures import History, Outcome, Recorder, measure, outcome
from ringgossip.simulation.stories.story import ALWAYS, EVENTUALLY, OPTIONAL, Problems, Story, sentence_of
from ringgossip.simulation.stories.workload import Requests, come_and_go, power_off, schedule
from ringgossip.simulation.world import World, acquaint

if TYPE_CHECKING:
    from ringgossip.simulation.report.timeline import Timeline

_PACKAGE = Path(__file__).parents[2]
_MIN_QUIET_SECONDS = 3.0  # minimum seconds over which `quiet` is measured
_SAMPLE_INTERVAL = 0.5  # virtual seconds between traffic samples for a report
_MAX_FAULTS = 5  # faults listed when a promise breaks
_PROGRESS_INTERVAL = 0.1  # virtual seconds between progress reports; short, because large clusters run slowly


@dataclass(frozen=True, slots=True)
class Promise:
    """The result for one promise: `seconds` until it held, and `detail` on what broke it or was observed.

    `passed` is None if it could not be checked: the run ended early, or there was nothing to measure.
    """

    name: str
    kind: str  # The kind of promise: "always", "eventually", "sometimes" or "limit".
    sentence: str
    passed: bool | None
    seconds: float | None = None
    detail: str = ""

    @property
    def broken(self) -> bool:
        """Whether the promise is violated. A `sometimes` is judged over a batch of seeds, not one run."""
        return self.passed is False and self.kind != "sometimes"

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data."""
        said: dict[str, Any] = {"name": self.name, "kind": self.kind, "passed": self.passed}
        said |= {"sentence": self.sentence, "detail": self.detail}
        return said if self.seconds is None else said | {"seconds": round(self.seconds, 3)}


@dataclass(slots=True)
class Run:
    """The result of one run of a story."""

    story: str
    seed: int
    peers: int
    hash: str
    promises: list[Promise]
    measures: dict[str, float]
    plan: list[Fault]
    history: History
    crash: str | None = None  # an exception in the protocol code, or a violated wire limit: a bug
    crash_at: str = ""  # the exception type and the line that raised it
    timeline: "Timeline | None" = None  # report data, if requested
    outcome: Outcome | None = None  # the final state of nodes and artifacts

    @property
    def passed(self) -> bool:
        """Whether no promise is broken."""
        return self.crash is None and not any(each.broken for each in self.promises)

    @property
    def failure(self) -> str:
        """The name of the first promise that does not hold; empty if all do."""
        if self.crash is not None:
            return "crash"
        return next((each.name for each in self.promises if each.broken), "")

    def as_dict(self) -> dict[str, Any]:
        """Return what `ringgossip simulate --json` prints; the rest is for reports."""
        said: dict[str, Any] = {"story": self.story, "seed": self.seed, "hash": self.hash}
        said |= {"passed": self.passed, "promises": [each.as_dict() for each in self.promises]}
        said |= {"measures": self.measures, "peers": self.peers}
        said["faults"] = [as_data(fault) for fault in self.plan]
        said["seen"] = dict(sorted(self.history.seen.items()))
        if self.outcome is not None:
            said["outcome"] = self.outcome.as_dict()
        return said if self.crash is None else said | {"crash": self.crash}


def plan_of(story: Story, seed: int) -> list[Fault]:
    """Return a seed's faults: those that the story lists, plus the random ones from `swarm`."""
    plan = story.plan()
    swarm = story.swarm
    if swarm is not None:
        generator = World(1, seed=seed).kernel.generator("swarm", story.name)
        peers = sum(not spec.stranger for spec in story.specs)
        plan += draw_plan(generator, peers, swarm.start, swarm.end, swarm.kinds, swarm.most)
    return sorted(plan, key=lambda fault: fault.at)


def run_story(
    story: Story,
    seed: int = 0,
    *,
    plan: Sequence[Fault] | None = None,
    trace: list[TraceLine] | None = None,
    progress: Progress | None = None,
    timeline: bool = False,
) -> Run:
    """Run a story once. `plan` replaces its faults (for shrinking); `timeline` collects report data."""
    if story.hooks.draw is not None:
        story = story.hooks.draw(seed)
    faults = plan_of(story, seed) if plan is None else list(plan)
    with reduced_gc():
        return Runner(story, seed, faults, trace, progress, timeline).play()


class Progress:
    """A callback for a run's progress, which the CLI displays."""

    def __call__(self, phase: str, now: float, end: float) -> None:
        """Report that `now` of `end` virtual seconds of a phase have passed."""


class Runner:
    """Executes one run of a story. Afterwards `world` and `users` have the state that it left."""

    def __init__(
        self,
        story: Story,
        seed: int,
        plan: list[Fault],
        trace: list[TraceLine] | None = None,
        progress: Progress | None = None,
        timeline: bool = False,
    ) -> None:
        self._story = story
        self._seed = seed
        self._plan = plan
        self._progress = progress
        self.world = World(
            story.specs,
            seed=seed,
            weather=story.weather_there(),
            settings=story.settings,
            carrier=story.carrier,
            wire=story.wire,
            seeds=() if story.acquainted else story.seeds,
            shuffle=story.shuffle,
            trace=trace,
            partners=story.hooks.partners,
        )
        self._own_measures = {name: begin(self.world) for name, begin in story.hooks.measures.items()}
        checks = self.world.checks
        self._requests = Requests(self.world)
        self.users = Users(story, self.world)
        self._recorder = Recorder(self.world)
        self._samples = None
        if timeline:
            from ringgossip.simulation.report.timeline import Samples

            self._samples = Samples()
        self._faults_stop_at = story.safety
        strict = "no_false_death" in story.promises.always
        self.members = MemberChecks(self.world, checks, no_false_death=strict)
        self._bounds = BoundChecks(self.world, checks)
        self._rules = RuleChecks(self.world, checks)
        self._problems = dict(_PROBLEMS)
        self._problems["guarantees"] = lambda world: [str(one) for one in islice(self.users.violations(), 1)]
        self._lifecycle = None
        if {"obtainable", "last_copy", "level"} & {*story.promises.always, *story.promises.eventually}:
            self._lifecycle = LifecycleChecks(self.world, story.promises.always, story.safety)
            self._problems["level"] = self._lifecycle.level_problems
        self._cost = None
        if {"no_needless_copy", "lag_recovers"} & {*story.promises.always, *story.promises.eventually}:
            self._cost = CostChecks(self.world, story.promises.always)
            self._problems["lag_recovers"] = self._cost.lag_problems
        self._growth = ProgressChecks(self.world) if "files_advance" in story.promises.always else None
        # In large clusters a check of everything takes longer than simulating a second.
        self._check_interval = 0.5 if len(story.specs) <= 64 else len(story.specs) / 128
        self._check_interval *= max(1.0, story.settings.membership.probe_interval)  # Less happens per second.
        self._took: dict[str, float] = {}
        self._left: dict[str, list[str]] = {}

    def play(self) -> Run:
        """Run the story, and return its result."""
        broken: PromiseBroken | None = None
        crash: str | None = None
        crash_at = ""
        try:
            self._safety()
            self._liveness()
            self._bounds.check_all_tables()
            self.world.checks.user_files_untouched()
        except PromiseBroken as error:
            broken = error
        except Violation as error:
            broken = PromiseBroken(error.guarantee, self.world.now, str(error))
        except Exception as error:
            # An exception in the protocol code is a bug. Record it, so that a sweep can report the seed and
            # continue.
            name, location, said = type(error).__name__, _raised_at(error), " ".join(str(error).split())
            crash = f"{name}: {said} (in {location}){self._during(self.world.now)}"
            crash_at = f"{name} in {location}"
        history = self._recorder.finish()
        measures = measure(self.world, history, self.members, self._requests, self._took)
        if (witness := self.users.witness) is not None and witness.histories and not (broken or crash):
            measures["wrong_groupings"] = witness.wrong_groupings()
        measures |= {name: round(float(value()), 6) for name, value in self._own_measures.items()}
        promises = self._verdict(broken, measures)
        story, world = self._story, self.world
        return Run(
            story.name, self._seed, len(world.nodes), world.run_hash, promises, measures, self._plan,
            history, crash, crash_at, self._timeline(), outcome(world, history),
        )  # fmt: skip

    def _timeline(self) -> "Timeline | None":
        if self._samples is None:
            return None
        from ringgossip.simulation.report.timeline import collect

        return collect(self.world, self._samples, self._faults_stop_at, self.members.false_alarms)

    # --- safety phase -----------------------------------------------------------------------------

    def _safety(self) -> None:
        story, world = self._story, self.world
        world.plan(self._plan)
        come_and_go(world, self.users)
        generator = world.kernel.generator("starting")
        for index in range(len(world.nodes)):
            if index in world.gone:
                continue  # `come_and_go` starts this peer at its arrival time
            delay = story.starting * generator.random() if story.starting else 0.0
            if delay:
                world.kernel.after(delay, self._start, index)
            else:
                self._start(index)
        if story.acquainted:
            acquaint(world.nodes)
        schedule(story, world, self._requests, self.users)
        self._pass(story.safety, "safety")

    def _start(self, index: int) -> None:
        if not self.world.nodes[index].running and index not in self.world.gone:
            self.world.start(index)

    def _pass(self, until: float, phase: str) -> None:
        world, next_check, sample_at = self.world, self.world.now + self._check_interval, self.world.now
        while world.now < until:
            stop = min(next_check, until)
            if self._progress is not None or self._samples is not None:
                stop = min(stop, world.now + _PROGRESS_INTERVAL)
            world.kernel.run(stop)
            if self._samples is not None and world.now >= sample_at:
                self._samples.take(world)
                sample_at = world.now + _SAMPLE_INTERVAL
            if world.now >= min(next_check, until):
                self._check()
                next_check = world.now + self._check_interval
            if self._progress is not None:
                self._progress(phase, world.now, until)

    def _check(self) -> None:
        self.members.check()
        self._bounds.check()
        self._rules.check()
        if self._lifecycle is not None:
            self._lifecycle.check()
        if self._cost is not None:
            self._cost.check()
        if self._growth is not None:
            self._growth.check()
        if (witness := self.users.witness) is not None:
            witness.updated_oracle()
            witness.outcome.note_ended()
            witness.outcome.keepers.check()
        self.world.checks.user_files_untouched()
        for name, problems in self._story.hooks.always.items():
            if found := problems(self.world):
                raise PromiseBroken(name, self.world.now, found[0])

    # --- liveness phase ---------------------------------------------------------------------------

    def _liveness(self) -> None:
        story, world = self._story, self.world
        self._faults_stop_at = began = world.now
        self._heal(world.kernel.generator("core"))
        own = story.hooks.eventually
        asked = story.promises.eventually | {name: within for name, (_, within) in own.items()}
        quiet, quiet_since = Quiet(world), world.now
        checked_at = began
        while asked:
            for name in list(asked):
                if name == "quiet":
                    if world.now - quiet_since < _MIN_QUIET_SECONDS:
                        continue
                    found, quiet_since = quiet.problems(), world.now
                else:
                    found = list((own[name][0] if name in own else self._problems[name])(world))
                if not found:
                    self._took[name] = world.changes.came_true(name, checked_at, name in own) - began
                    del asked[name]
                elif world.now - began >= asked[name]:
                    if name == "guarantees":
                        raise next(self.users.violations())
                    self._left[name] = found
                    del asked[name]
            checked_at = world.now
            if asked:
                # Checks cost more CPU than the simulation, so check less often the longer we wait.
                waited = world.now - began
                world.run(max(self._check_interval / 2, 0.0 if waited < 10 else 1.0 if waited < 40 else 4.0))
                self._check()
                if self._samples is not None:
                    self._samples.take(world)
                if self._progress is not None:
                    self._progress("liveness", world.now - began, max(asked.values()))

    def _heal(self, generator: Random) -> None:
        """Stop all faults, and keep only a random subset of the machines running."""
        story, world = self._story, self.world
        world.stop_faults()
        there = [node.index for node in world.nodes if not node.stranger and node.index not in world.gone]
        share = story.liveness.core + (1.0 - story.liveness.core) * generator.random()
        wanted = min(len(there), max(1, round(share * len(there))))
        # The subset always includes a seed node, so that peers can find each other.
        order = sorted(there, key=lambda index: (index not in story.seeds, 0))
        first = order[:1]
        rest = order[1:]
        while len(first) < wanted:
            first.append(rest.pop(int(generator.random() * len(rest))))
        for index in sorted(first):
            world.restart(index)
        for index in sorted(rest):
            power_off(world, index)

    def _during(self, when: float) -> str:
        """Describe the faults that were active at `when`, as possible causes of a failure."""
        spans = self.world.faults.around(when)
        names = [node.name for node in self.world.nodes]
        # Active faults first, then the most recent.
        spans.sort(key=lambda span: (span.end is not None, -span.begin))
        said = [span.text(names) for span in spans[:_MAX_FAULTS]]
        said += [f"{len(spans) - _MAX_FAULTS} more"] if len(spans) > _MAX_FAULTS else []
        return f"; faults then: {'; '.join(said)}" if said else ""

    # --- verdict ----------------------------------------------------------------------------------

    def _verdict(self, broken: PromiseBroken | None, measures: dict[str, float]) -> list[Promise]:
        asked, hooks = self._story.promises, self._story.hooks
        found = []
        sentences = ALWAYS | OPTIONAL | GUARANTEES
        sentences |= {name: sentence_of(own) for name, own in hooks.always.items()}
        named = dict.fromkeys([*ALWAYS, *(name for name in asked.always if name in OPTIONAL), *hooks.always])
        named |= dict.fromkeys(GUARANTEES if self._story.has_lifecycle else ())
        failed = {} if broken is None else {broken.promise: f"{broken}{self._during(broken.when)}"}
        for name in named | failed:
            sentence = sentences[name] if name in named else ""
            found.append(Promise(name, "always", sentence, name not in failed, detail=failed.get(name, "")))
        said = {name: (EVENTUALLY[name], within) for name, within in asked.eventually.items()}
        said |= {name: (sentence_of(own), within) for name, (own, within) in hooks.eventually.items()}
        for name, (text, within) in said.items():
            left, took = self._left.get(name), self._took.get(name)
            sentence = f"{text or name}, within {within:g} s"
            passed = True if took is not None else None if left is None else False
            detail = f"{len(left)} left, for example: {left[0]}" if left else ""
            detail += self._during(self._faults_stop_at) if left else ""
            if passed is None:
                detail = "not checked: the run ended early"
            found.append(Promise(name, "eventually", sentence, passed, took, detail))
        for name in asked.sometimes:
            times = self._recorder.history.seen.get(name, 0)
            found.append(Promise(name, "sometimes", "", times > 0, detail=f"{times} times"))
        for name, most in asked.limits.items():
            value = measures.get(name)
            passed = None if value is None else value <= most
            detail = "not checked: there is nothing to measure" if value is None else f"{value:g}"
            found.append(Promise(name, "limit", f"at most {most:g}", passed, detail=detail))
        return found


def _raised_at(error: BaseException) -> str:
    """Return the line of this package that raised an error, as `protocol/policy/rules.py:12`."""
    frames = [frame for frame in extract_tb(error.__traceback__) if _PACKAGE in Path(frame.filename).parents]
    if not frames:
        return "the interpreter"
    return f"{Path(frames[-1].filename).relative_to(_PACKAGE).as_posix()}:{frames[-1].lineno}"


_PROBLEMS: dict[str, Problems] = {
    "healthy": health_problems,
    "L1": data_problems,
    "L2": view_problems,
    "L3": copy_problems,
    "placed": placement_problems,
    "target": target_problems,
}
