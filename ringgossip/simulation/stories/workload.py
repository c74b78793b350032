"""The workload of a simulated cluster: training, sync calls, signals, changes and machine loss."""

from collections.abc import Mapping
from dataclasses import replace
from random import Random
from statistics import median
from typing import Any

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import PRIORITIES
from ringgossip.events import TrainingCompleted, TrainingStarted, signal
from ringgossip.protocol.core import Reserve
from ringgossip.protocol.requests.answers import SyncReport, SyncRequest
from ringgossip.simulation.kernel import VERB
from ringgossip.simulation.node import Node
from ringgossip.simulation.stories import story as tasks
from ringgossip.simulation.stories.lifecycle_tasks import Users
from ringgossip.simulation.stories.story import Story
from ringgossip.simulation.world import World

# --- user requests and their results --------------------------------------------------------------

_URGENT = PRIORITIES[PRIORITIES.index("high") :]
_FIRST_TICKET = 10_000_000  # The first ticket number for these requests; publications use lower ones.


class Requests:
    """Issues a story's sync calls and signals, and measures their results."""

    def __init__(self, world: World) -> None:
        # Each sync call so far, as (peer, ticket, request, time of the call).
        self.syncs: list[tuple[int, int, SyncRequest, float]] = []
        self.peak_pulls = 0  # peak concurrent downloads at any one peer
        self._world = world
        world.checks.watch(Reserve, self._begins)

    def _begins(self, node: Node, effect: Reserve) -> None:
        if node.core is not None:
            moving = sum(not pull.stall_reported for pull in node.core.query.pulls())
            self.peak_pulls = max(self.peak_pulls, moving)

    def schedule(self, story: Story, task: tasks.Sync | tasks.Signal) -> None:
        """Schedule a task at its time."""
        names, kernel = story.names, self._world.kernel
        for index in story.peers_of(task.peers):
            if isinstance(task, tasks.Signal):
                for about in story.peers_of(task.node):
                    kernel.after(task.at, self._signal, index, task.word, names[about])
                continue
            targets = None if task.targets == "all" else tuple(names[i] for i in story.peers_of(task.targets))
            request = SyncRequest(
                data_type=task.data_type,
                targets=targets,
                priority=task.priority,
                timeout=task.timeout,
                source_node=None if task.source is None else names[story.peers_of(task.source)[0]],
                reason=task.reason,
            )
            kernel.after(task.at, self._sync, index, request)

    def _sync(self, index: int, request: SyncRequest) -> None:
        node = self._world.nodes[index]
        if node.core is not None:
            ticket = _FIRST_TICKET + len(self.syncs)
            self.syncs.append((index, ticket, request, self._world.now))
            node.give(VERB, ticket, node.core.sync, ticket, request)

    def _signal(self, index: int, word: str, about: str) -> None:
        node = self._world.nodes[index]
        if node.core is not None:
            node.give(VERB, 0, node.core.signal, signal(word, {"node_id": about}))

    def measures(self, times: Mapping[int, list[tuple[int, float]]]) -> dict[str, float]:
        """Return the request-related measures. `times` comes from `measures.copy_times`."""
        world = self._world
        found: dict[str, float] = {"pulls_at_a_time": self.peak_pulls}
        found["errands_left"] = sum(
            node.core.query.pending_offer_count() for node in world.nodes if node.core is not None
        )
        reports = [(asked, world.nodes[index].answers.get(ticket)) for index, ticket, asked, _ in self.syncs]
        if reports:
            found["asked_missing"] = len(_missing(world, self.syncs))
            # Calls on a peer that was killed meanwhile have no report, and do not count.
            answered = [(asked, report) for asked, report in reports if isinstance(report, SyncReport)]
            found["syncs_failed"] = sum(not report.success for _, report in answered)
            urgent = [report.duration for asked, report in answered if asked.priority in _URGENT]
            if urgent:
                found["sync_seconds_urgent"] = max(urgent)
        ratios = {"training_ratio": _training_ratio(world, times), "drain_ratio": _drain_ratio(world, times)}
        return found | {name: ratio for name, ratio in ratios.items() if ratio is not None}


def _missing(world: World, syncs: list[tuple[int, int, SyncRequest, float]]) -> list[tuple[str, str]]:
    """Return (artifact, target) for everything that a sync requested and a running target lacks."""
    by_name = {node.name: node for node in world.nodes}
    found = []
    for index, _, asked, at in syncs:
        targets = (world.nodes[index].name,) if asked.source_node else asked.targets or ()
        for publication in world.publications.values():
            record = publication.record
            if record is None or (publication.answered_at or at) > at:
                continue
            if asked.data_type not in ("all", record.kind) or asked.source_node not in (None, record.origin):
                continue
            for name in targets:
                node = by_name[name]
                if node.running and not node.disk.holds(record.key, record.sequence):
                    found.append((record.key.text, name))
    return found


def _training_ratio(world: World, times: Mapping[int, list[tuple[int, float]]]) -> float | None:
    """Return the median copy time at training peers divided by that at other peers."""
    trains: dict[int, list[tuple[float, bool]]] = {}
    for node in world.nodes:
        for at, event in node.events:
            if isinstance(event, TrainingStarted | TrainingCompleted) and event.node_id == node.name:
                trains.setdefault(node.index, []).append((at, isinstance(event, TrainingStarted)))
    here: list[float] = []
    there: list[float] = []
    for ticket, copies in times.items():
        published = world.publications[ticket].asked_at
        for peer, seconds in copies:
            so_far = [training for at, training in trains.get(peer, ()) if at <= published]
            (here if so_far and so_far[-1] else there).append(seconds)
    return _ratio(here, there)


def _drain_ratio(world: World, times: Mapping[int, list[tuple[int, float]]]) -> float | None:
    """Return the median copy time of ephemeral nodes' artifacts divided by that of other artifacts."""
    spot = {spec.name for spec in world.specs if spec.ephemeral}
    here: list[float] = []
    there: list[float] = []
    for ticket, copies in times.items():
        record = world.publications[ticket].record
        if record is not None:
            (here if record.origin in spot else there).extend(seconds for _, seconds in copies)
    return _ratio(here, there)


def _ratio(here: list[float], there: list[float]) -> float | None:
    return median(here) / median(there) if here and there and median(there) > 0 else None


# --- the tasks of a story -------------------------------------------------------------------------


def schedule(story: Story, world: World, requests: Requests, users: Users) -> None:
    """Schedule every task of the story; `requests` and `users` carry out some of them."""
    for number, task in enumerate(story.tasks):
        generator = world.kernel.generator("task", number)
        match task:
            case tasks.OnFile() | tasks.Gc() | tasks.Drain() | tasks.Replace():
                users.schedule(task, generator)
            case tasks.Checkpoints():
                users.programs.schedule(task, generator)
            case tasks.Kill():
                users.programs.schedule_kill(task)
            case tasks.Train():
                for index in story.peers_of(task.peers):
                    world.kernel.after(task.at, world.train, index, True)
                    world.kernel.after(task.at + task.seconds, world.train, index, False)
            case tasks.Sync() | tasks.Signal():
                requests.schedule(story, task)
            case tasks.Terminate():
                for index in story.peers_of(task.peers):
                    _terminate(world, task, index, generator, users)
            case tasks.Retire():
                [by, *_] = story.peers_of(task.by)
                for index in story.peers_of(task.peers):
                    world.kernel.after(task.at, world.retire, story.names[index], by)
            case tasks.Enroll():
                for index in story.peers_of(task.peers):
                    world.kernel.after(task.at, world.enroll, index)
            case tasks.Fill():
                for index in story.peers_of(task.peers):
                    world.kernel.after(task.at, fill, world, index, task.used, task.free)
            case tasks.Change():
                for index in story.peers_of(task.peers):
                    world.kernel.after(task.at, change, world, index, task)
            case tasks.Day():
                days = sum(isinstance(other, tasks.Day) and other.at <= task.at for other in story.tasks)
                world.kernel.after(task.at, new_day, world, days)


def _terminate(world: World, task: tasks.Terminate, index: int, generator: Random, users: Users) -> None:
    when = task.at + task.spread * generator.random()
    if task.notice is None:
        world.kernel.after(when, power_off, world, index)
    else:
        world.kernel.after(when, users.chores[index].drain, task.notice)
        world.kernel.after(when + task.notice, _leaves, world, index)


def power_off(world: World, index: int) -> None:
    """Remove a machine permanently, without notice."""
    world.gone[index] = None
    if world.nodes[index].running:
        world.crash(index, machine=True)


def _leaves(world: World, index: int) -> None:
    world.gone[index] = None
    if world.nodes[index].running:
        world.leave(index)


def come_and_go(world: World, users: Users) -> None:
    """Schedule the arrivals and departures in `PeerSpec.there`."""
    for index, spec in enumerate(world.specs):
        if spec.there and spec.there[0][0] > 0:
            world.gone[index] = None
        for start, end in spec.there:
            if start > 0:
                world.kernel.after(start, world.arrive, index)
            if end is not None and spec.notice is None:
                world.kernel.after(end, power_off, world, index)
            elif end is not None and spec.notice is not None:
                notice_at = max(start, end - spec.notice)
                world.kernel.after(notice_at, users.chores[index].drain, end - notice_at)
                world.kernel.after(end, _leaves, world, index)


def fill(world: World, index: int, share: float, free: int) -> None:
    """Report to a peer that the fraction `share` of its disk is used, with `free` bytes left."""
    node = world.nodes[index]
    use = world.disk_uses[index] = DiskUse(round(free * share / (1 - share)), free)
    world.kernel.note(index, VERB, 0, "fill")
    if node.core is not None:
        node.give(VERB, 0, node.core.disk_changed, use)


def change(world: World, index: int, task: tasks.Change) -> None:
    """Make a peer reload its configuration with this task's changes."""
    spec, node = world.specs[index], world.nodes[index]
    rules = spec.rules if task.state is None else replace(spec.rules, state=task.state)
    if task.send_limit is not None:
        rules = replace(rules, bandwidth=replace(rules.bandwidth, send_bytes_per_second=task.send_limit))
    changed: dict[str, Any] = {key: getattr(task, key) for key in ("want", "keep", "retention")}
    rules = replace(rules, **{key: value for key, value in changed.items() if value is not None})
    world.specs[index] = replace(
        spec,
        rules=rules,
        role=spec.role if task.role is None else task.role,
        ephemeral=spec.ephemeral if task.ephemeral is None else task.ephemeral,
    )
    world.kernel.note(index, VERB, 0, "change")
    if node.core is not None:
        node.give(VERB, 0, node.core.change_metadata, world.metadata_of(index))
        node.give(VERB, 0, node.core.change_rules, rules)


def new_day(world: World, day: int) -> None:
    """Start a new day on all peers, which resets their daily byte budgets."""
    world.day = day
    for node in world.nodes:
        world.kernel.note(node.index, VERB, day, "day")
        if node.core is not None:
            node.give(VERB, 0, node.core.day_changed, day)
