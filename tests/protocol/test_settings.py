"""Every protocol setting can be set by name, and invalid values get a helpful error."""

import math
from dataclasses import asdict
from pathlib import Path

import pytest

from ringgossip.config import PeerConfig
from ringgossip.errors import UsageError
from ringgossip.kinds import KINDS
from ringgossip.protocol.settings import ProtocolSettings, setting_types, settings_of
from tests.helpers.facts import says

DEFAULTS = ProtocolSettings()


def value_of(settings: ProtocolSettings, name: str) -> object:
    found: object = settings
    for step in name.split("."):
        found = getattr(found, step)
    return found


def test_with_values_changes_only_the_named_settings() -> None:
    settings = DEFAULTS.with_values({"membership.probe_interval": 0.6, "gossip.fanout": 5})
    assert (settings.membership.probe_interval, settings.gossip.fanout) == (0.6, 5)
    expected = asdict(DEFAULTS)
    expected["membership"]["probe_interval"], expected["gossip"]["fanout"] = 0.6, 5
    assert asdict(settings) == expected


@pytest.mark.parametrize(
    ("name", "said", "meant"),
    [
        ("gossip.interval", "0.5", 0.5),
        ("gossip.interval", 1, 1.0),
        ("gossip.fanout", 4.0, 4),
        ("gossip.forward", "no", False),
        ("download.in_flight", "8 MiB", 8 * 2**20),
        ("upload.page_bytes_per_second", "5 MB/s", 5e6),
        ("membership.stalled_after", "never", math.inf),
        ("membership.list_follow_up", [0.2, 2], (0.2, 2.0)),
        ("rules.want", ["games"], ("games",)),
        ("rules.interval", None, None),
        ("rules.disk.floor_bytes", "1 GB", 10**9),
        ("rules.bandwidth.send_bytes_per_second", "1 MB/s", 1e6),
    ],
)
def test_human_readable_values_are_parsed(name: str, said: object, meant: object) -> None:
    found = value_of(DEFAULTS.with_values({name: said}), name)
    assert found == meant and type(found) is type(meant)


@pytest.mark.parametrize(
    ("name", "value", "complaint"),
    [
        ("gossip.fanuot", 5, "not a setting ... 'gossip.fanout'"),
        ("probe_interval", 1, "not a setting ... 'membership.probe_interval'"),
        ("membership.fanout", 1, "not a setting ... 'gossip.fanout' or 'rumors.fanout'"),
        ("gossip", {"fanout": 5}, "group of settings ... 'gossip.interval'"),
        ("", 1, "is not a setting"),
        (7, 1, "is not a setting"),
        ("gossip.fanout", 2.5, "whole number ... 0 to 1,000,000,000 ... 2.5"),
        ("gossip.fanout", -1, "whole number ... 0 to 1,000,000,000 ... -1"),
        ("gossip.fanout", True, "whole number ... 0 to 1,000,000,000 ... True"),
        ("gossip.interval", 0, "seconds ... 0.001 to 315,360,000, not 0"),
        ("gossip.interval", "soon", "seconds ... 0.001 to 315,360,000 ... 'soon'"),
        ("gossip.interval", None, "seconds ... 0.001 to 315,360,000 ... None"),
        ("gossip.interval", float("nan"), "seconds ... 0.001 to 315,360,000 ... nan"),
        ("membership.stalled_after", 0, "seconds ... 0.001 ... never, not 0"),
        ("gossip.forward", "perhaps", "true or false ... 'perhaps'"),
        ("rules.strategy", "hasty", "'hasty' is none of "),
        ("rules.want", ["gmaes"], f"[0]: 'gmaes' ... {', '.join(KINDS)}"),
        ("rules.copies", -1, "greater ... 0, not -1"),
        ("rules.disk.stop_percent", 5, "resume_percent 60 must be above 0 and at most stop_percent 5"),
    ],
)
def test_invalid_value_is_refused(name: str, value: object, complaint: str) -> None:
    with pytest.raises(UsageError) as refused:
        DEFAULTS.with_values({name: value})
    assert str(refused.value).startswith(f"{name}: ") and says(str(refused.value), complaint)


def test_all_errors_are_reported_together() -> None:
    with pytest.raises(UsageError) as refused:
        DEFAULTS.with_values({"gossip.fanout": "x", "rumors.fanout": 2, "links.degre": 3})
    assert [line.partition(":")[0] for line in str(refused.value).splitlines()] == [
        "gossip.fanout",
        "links.degre",
    ]


def test_two_settings_must_not_contradict_each_other() -> None:
    with pytest.raises(
        UsageError, match=r"^membership.probe_interval: .*probe_timeout \(0.5\) must be at most"
    ):
        DEFAULTS.with_values({"membership.probe_interval": 0.3})
    both = {"membership.probe_interval": 0.3, "membership.probe_timeout": 0.1}
    assert DEFAULTS.with_values(both).membership.probe_timeout == 0.1


def test_every_default_is_valid() -> None:
    assert len(setting_types()) > 120
    simple = {name: value_of(DEFAULTS, name) for name in setting_types()}
    said = {name: value for name, value in simple.items() if value not in ((), None)}
    assert DEFAULTS.with_values(said) == DEFAULTS


def test_default_node_config_matches_simulator_defaults() -> None:
    config = PeerConfig(cluster="c", node="n", data=Path("/d"), credentials=Path("/c"))
    assert settings_of(config) == DEFAULTS
