"""Story files: what they accept, and one-line errors with file, line and column."""

from dataclasses import fields, replace
from pathlib import Path

import pytest
import yaml

from ringgossip.errors import ConfigError
from ringgossip.simulation.faults import Fault
from ringgossip.simulation.faults.plans import FAULTS, MAKERS, PlanError, as_data, build, draw_plan, plan_text
from ringgossip.simulation.kernel import Kernel
from ringgossip.simulation.net.network import BurstLoss, Constant, Weather
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.stories.story import Publish
from ringgossip.simulation.world import World
from tests.helpers.facts import says

STORIES = sorted((Path(__file__).parents[2] / "simulations").glob("*.yaml"))


def story_of(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "story.yaml"
    path.write_text(text)
    return path


def complaint(tmp_path: Path, text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        read_story(story_of(tmp_path, text))
    return str(caught.value).replace(str(tmp_path), "")


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("peers: 5\nsaftey: 30\n", "/story.yaml:2:1: saftey: ... 'safety'"),
        ("network:\n  los: 0.1\n", "/story.yaml:2:3: network.los: ... 'loss'"),
        ("network: {loss: 2}\n", "/story.yaml:1:17: network.loss: ... 1, not 2"),
        ("peers: zero\n", "/story.yaml:1:8: peers: ... list of groups"),
        (
            "faults:\n  - crsh: {at: 3, peer: 1}\n",
            "/story.yaml:2:5: faults[0].crsh: ... 'crash'",
        ),
        (
            "peers: 3\nfaults:\n  - crash: {at: 3, peer: 7}\n",
            "/story.yaml:3:20: crash.peer: ... peer 7 ... 0 to 2",
        ),
        (
            "peers: [{count: 3, name: gpu}]\nfaults:\n  - crash: {at: 3, peer: gpu-11}\n",
            "/story.yaml:3:20: crash.peer: ... 'gpu-11' ... 'gpu-1'",
        ),
        (
            "faults:\n  - crash: {at: 3, peer: 1, second: 7}\n",
            "/story.yaml:2:29: crash.second: ... 'seconds'",
        ),
        ("faults:\n  - crash: {at: 3}\n", "/story.yaml:2:5: crash: crash needs 'peer'"),
        (
            "safety: 20\nfaults:\n  - crash: {at: 30, peer: 1}\n",
            "/story.yaml:3:17: faults[0].crash.at: 30 s ... safety ... 20 s",
        ),
        (
            "workload:\n  - publish: {by: nobody, size: 1 MB}\n",
            "/story.yaml:2:19: workload[0].publish.by: there is no peer 'nobody'",
        ),
        (
            "promises: {always: [S9]}\n",
            "/story.yaml:1:20: promises.always: 'S9' is none of S1, S2, S3, S4, S5, S6, S7, no_resurrection, "
            "monotone_incarnations, no_false_death",
        ),
        (
            "liveness: {within: 30}\npromises: {eventually: {L1: 60}}\n",
            "/story.yaml:2:29: promises.eventually.L1: ... liveness ... 30 s",
        ),
        (
            "peers: 3\ncopies: 5\npromises: {eventually: {L3: 60}}\n",
            "/story.yaml:3:29: promises.eventually.L3: ... 5 copies ... 3 peers",
        ),
        (
            "promises: {sometimes: [chunk_refused]}\n",
            "/story.yaml:1:23: promises.sometimes: chunk_refused cannot come true: nothing is published",
        ),
        ("a: [\n", "/story.yaml:2:1: ... not valid YAML ... '<stream end>'"),
    ],
)
def test_error_is_one_line_with_its_location(tmp_path: Path, text: str, line: str) -> None:
    assert says(complaint(tmp_path, text).splitlines()[0], line)


def test_numbers_in_quotes_are_numbers(tmp_path: Path) -> None:
    text = """peers: '5'
copies: '2'
network: {loss: '0.1'}
workload: [{publish: {by: 1, size: '300000', at: '2'}}]
"""
    quoted = read_story(story_of(tmp_path, text))
    assert replace(quoted, said="") == replace(read_story(story_of(tmp_path, text.replace("'", ""))), said="")
    assert build("crash", {"peer": 1, "at": "3"}, ["a", "b"]) == build(
        "crash", {"peer": 1, "at": 3}, ["a", "b"]
    )


def test_all_errors_are_reported_in_file_order(tmp_path: Path) -> None:
    text = "peers: 3\nfaults:\n  - crash: {at: 3, peer: 7}\n  - pause: {at: 3, peer: 8}\nquick: 1\n"
    assert [line.split(":")[1] for line in complaint(tmp_path, text).splitlines()] == ["3", "4"]


@pytest.mark.parametrize("path", STORIES, ids=lambda path: path.stem)
def test_every_story_we_ship_can_be_read_and_scaled(path: Path) -> None:
    story = read_story(path)
    assert story.about and story.name == path.stem
    assert story.promises.eventually
    if story.quick is not None:
        assert len(story.scaled(story.quick).specs) == story.quick


def test_all_required_stories_are_shipped() -> None:
    assert {path.stem for path in STORIES} >= {
        "cold_start", "flash_crowd", "steady_selfplay", "lossy_network", "partition_and_heal",
        "rolling_restart", "thin_uplink", "spot_termination", "nat_heavy", "liar", "full_disks",
        "slow_nodes", "mass_rejoin", "old_version", "real_cluster",
    }  # fmt: skip


def test_groups_are_numbered_and_scale_proportionally(tmp_path: Path) -> None:
    text = (
        "peers:\n  - {count: 2, role: training}\n  - {count: 6, name: gpu, up: 10 Mbit/s}\n"
        "  - {name: boss, role: coordinator}\nnetwork: {carrier: pieces}\n"
    )
    story = read_story(story_of(tmp_path, text))
    assert story.names[:3] == ["training-0", "training-1", "gpu-0"] and story.names[-1] == "boss"
    assert story.specs[2].up == 1_250_000
    grown = story.scaled(33)
    assert [group.count for group in grown.groups] == [8, 24, 1]
    with pytest.raises(ConfigError, match="needs at least 3 peers"):
        story.scaled(2)


def test_scaling_below_a_faults_peer_is_an_error(tmp_path: Path) -> None:
    story = read_story(story_of(tmp_path, "peers: 6\nfaults:\n  - pause: {at: 3, peer: 5}\n"))
    with pytest.raises(ConfigError, match=r"story\.yaml:3:20: pause\.peer: there is no peer 5"):
        story.scaled(4)


def test_sizes_and_rates_have_units(tmp_path: Path) -> None:
    text = "workload:\n  - publish: {by: 1, size: 1.5 MiB}\n"
    [task] = read_story(story_of(tmp_path, text)).tasks
    assert isinstance(task, Publish) and task.size == 3 * 2**19


def test_cluster_file_provides_the_peers() -> None:
    story = read_story(next(path for path in STORIES if path.stem == "real_cluster"))
    specs = {spec.name: spec for spec in story.specs}
    assert len(specs) == 42 and sum(not spec.accepts for spec in specs.values()) == 16
    assert specs["vast-1"].ephemeral and specs["nebius-h100-1"].role == "training"
    assert specs["hetzner-cpu1"].up == 25e6


@pytest.mark.parametrize("word", FAULTS)
def test_every_fault_round_trips_through_yaml(word: str) -> None:
    names = [f"peer-{number}" for number in range(6)]
    needed = {"at": 3.25, "peer": 1, "one": 2, "other": 3, "group": [0, "peer-4"]}
    known = {field.name for field in fields(FAULTS[word])}
    fault = build(word, {key: value for key, value in needed.items() if key in known}, names)
    [again] = yaml.safe_load(plan_text([fault]))["faults"]
    [(said, keys)] = again.items()
    assert build(said, keys, names) == fault
    assert as_data(fault)[word] == keys


def test_swarm_plan_round_trips_through_yaml() -> None:
    names = [f"peer-{number}" for number in range(6)]
    for seed in range(50):
        plan = draw_plan(World(1, seed=seed).kernel.generator("plan"), 6, 2.0, 30.0)
        again = [next(iter(entry.items())) for entry in yaml.safe_load(plan_text(plan))["faults"]]
        assert [build(word, keys, names) for word, keys in again] == plan


def test_swarm_draws_fault_kinds_and_then_their_frequencies() -> None:
    kinds = ("pause", "crash", "reset", "udp")
    plans = [
        [type(fault) for fault in draw_plan(Kernel(seed).generator("plan"), 6, 2, 30, kinds, 40)]
        for seed in range(200)
    ]
    assert {len(set(plan)) for plan in plans} == {0, 1, 2, 3, 4}
    # In plans with two fault kinds, one is often three times as frequent as the other.
    pairs = [sorted(map(plan.count, set(plan))) for plan in plans if len(set(plan)) == 2 and len(plan) > 15]
    assert sum(less * 3 < more for less, more in pairs) > len(pairs) / 5


def test_swarm_accepts_full_and_short_fault_names(tmp_path: Path) -> None:
    def drawn(kinds: str) -> list[Fault]:
        text = f"peers: 3\nswarm: {{kinds: {kinds}, most: 9, start: 1, end: 9}}\nsafety: 10\n"
        swarm = read_story(story_of(tmp_path, text)).swarm
        assert swarm is not None
        return draw_plan(Kernel(3).generator("plan"), 3, 1, 9, swarm.kinds)

    assert drawn("[udp, clock, rot]") == drawn("[block_udp, clock_jump, bit_rot]") != []
    assert [word for word in MAKERS if word not in FAULTS] == ["power", "wipe"]
    with pytest.raises(ConfigError, match=r"'clok' .*'clog'"):
        drawn("[clok]")


def test_fault_without_required_key_is_refused() -> None:
    with pytest.raises(PlanError, match="partition needs 'group'"):
        build("partition", {"at": 1}, ["a", "b"])


def test_region_latency_follows_the_scaled_peer_list(tmp_path: Path) -> None:
    text = (
        "peers:\n  - {count: 2, name: eu, region: eu}\n  - {count: 2, name: us, provider: us}\n"
        "network: {latency: {regions: {near: 0.001, far: 0.5, jitter: 0, between: [[us, eu, 0.09]]}}}\n"
        "safety: 3\nliveness: {within: 30}\n"
    )
    story = read_story(story_of(tmp_path, text))
    weather = story.weather_there()
    generator = World(1).kernel.generator("x")
    delays = [weather.latency.delay(*pair, generator) for pair in ((0, 1), (2, 3), (0, 2), (3, 1))]
    assert max(delays[:2]) < 0.0014 and 0.06 <= min(delays[2:]) <= max(delays[2:]) <= 0.12
    assert weather.latency.delay(2, 0, generator) == delays[2]  # stable per pair
    small = story.scaled(2).weather_there().latency
    assert small.delay(0, 1, generator) > 0.06, "one of each region, though these numbers were neighbours"
    assert run_story(story, 1).hash == run_story(story, 1).hash


@pytest.mark.parametrize(
    ("latency", "said"),
    [
        ("{regions: {nere: 0.1}}", "'nere' ... near, far, jitter, between ... 'near'"),
        ("{regions: {between: [[eu, 0.1]]}}", "between needs rows"),
        ("{regions: 5}", "regions needs keys"),
        ("{region: {}}", "'region' ... uniform, lognormal, regions, matrix ... 'regions'"),
    ],
)
def test_invalid_regions_are_reported(tmp_path: Path, latency: str, said: str) -> None:
    line = complaint(tmp_path, f"network:\n  latency: {latency}\n")
    assert says(line, f"/story.yaml:2:12: network.latency: {said}")


def test_every_network_key_is_applied(tmp_path: Path) -> None:
    text = (
        "network: {latency: 0.02, loss: 0.1, burst: [0.1, 0.2, 0.3], duplication: 0.2, reordering: 0.3,\n"
        "  reorder_delay: 0.4, corruption: 0.5, mtu: 1300, mapping_seconds: 20, carrier: fluid, wire: real}\n"
    )
    story = read_story(story_of(tmp_path, text))
    assert (story.carrier, story.wire) == ("fluid", "real")
    assert story.weather_there() == Weather(
        latency=Constant(0.02), loss=0.1, burst=BurstLoss(0.1, 0.2, 0.3), duplication=0.2, reordering=0.3,
        reorder_delay=0.4, corruption=0.5, mtu=1300, mapping_seconds=20.0,
    )  # fmt: skip


def test_story_sets_protocol_settings(tmp_path: Path) -> None:
    text = """
peers: [{count: 2}, {name: b, want: [npz], send_limit: 5 MB}]
settings:
  gossip: {fanout: 0}
  download.in_flight: 2 MB
  rules: {copies: 1, want: [models], bandwidth: {peer_bytes_per_second: 1000}}
safety: 3
"""
    story = read_story(story_of(tmp_path, text))
    world = World(story.specs, settings=story.settings)
    world.start()
    settings = [node.core.machines.rules.settings for node in world.nodes if node.core is not None]
    # A group's own setting takes precedence.
    assert [each.want for each in settings] == [("models",), ("models",), ("npz",)]
    assert {(each.copies, each.bandwidth.peer_bytes_per_second) for each in settings} == {(1, 1000)}
    assert (story.copies, story.settings.gossip.fanout, story.settings.download.in_flight) == (1, 0, 2e6)
    silent = run_story(story, 1).measures["datagram_bytes"]
    assert (
        silent
        < run_story(read_story(story_of(tmp_path, text), {"settings.gossip.fanout": 3}), 1).measures[
            "datagram_bytes"
        ]
    )


@pytest.mark.parametrize(
    ("said", "line"),
    [
        (
            "gossip: {fanot: 1}",
            "3:12: settings.gossip.fanot: ... 'gossip.fanout'",
        ),
        ("gossip: {fanout: -1}", "3:20: settings.gossip.fanout: ... whole number"),
        (
            "membership.probe_timeout: 3",
            "3:29: settings.membership.probe_timeout: membership.probe_timeout (3)",
        ),
    ],
)
def test_invalid_setting_is_one_line_with_its_location(tmp_path: Path, said: str, line: str) -> None:
    assert says(complaint(tmp_path, f"peers: 3\nsettings:\n  {said}\n"), f"/story.yaml:{line}")
