"""Which peer wants an artifact (by role, as a chosen holder, or on request), and that all peers agree."""

from collections import Counter
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.content.chunks import hash_bytes
from ringgossip.kinds import FIRST_KINDS
from ringgossip.protocol.policy.census import Census, WantedBecause, wanted_kinds
from ringgossip.protocol.policy.receiving_rules import Candidate, Refusal
from ringgossip.protocol.policy.rendezvous_hashing import rendezvous
from tests.helpers.candidates import disk, peer
from tests.helpers.facts import Saying

ALL = FIRST_KINDS
KEYS = [hash_bytes(b"%d" % index) for index in range(2000)]


def why(kind: str, member: Candidate, *others: Candidate, origin: str = "away", **more: Any) -> str:
    census = Census(kind, [member, *others], more.pop("copies", 3))
    verdict = census.verdict_for(member.peer, KEYS[0], origin, **more)
    assert verdict or isinstance(verdict, Refusal)
    return verdict.why if isinstance(verdict, WantedBecause) else verdict.code  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("facts", "row"),
    [
        ({"role": "training"}, ALL),
        ({"role": "gpu_training_primary"}, ALL),
        ({"role": "selfplay"}, ("models",)),
        ({"role": "selfplay", "priority": True}, ALL),
        ({"role": "coordinator"}, ()),
        ({"role": "coordinator", "receive": ("games",)}, ("games",)),
        ({"role": "backbone"}, ()),
        ({"role": "proxy"}, ()),
        ({"role": "something_new"}, ()),
        ({"role": "selfplay", "want": ("npz",)}, ("npz",)),
        ({"role": "training", "want": ()}, ()),
    ],
)
def test_role_sets_default_kinds_and_want_overrides_them(facts: dict[str, Any], row: tuple[str, ...]) -> None:
    assert wanted_kinds(peer("a", **facts)) == row


TRAINERS = [peer(f"train-{index}", role="training") for index in range(3)]
PLAYERS = [peer(f"play-{index}") for index in range(10)]


@pytest.mark.parametrize(
    ("facts", "sentence"),
    [
        ({"role": "training"}, "a: ... training node ... games"),
        # Node metadata always lists the wanted kinds, whether or not node.yaml has a `want:`.
        ({"role": "training", "want": ALL}, "a: ... training node ... games"),
        (
            {
                "role": "training",
                "want": tuple(kind for kind in ALL if kind != "models"),
                "refuses": {"models": "unknown_kind"},
            },
            "a: ... training node ... games",
        ),
        (
            {"priority": True, "want": ALL},
            "a: ... selfplay ... `priority_nodes` ... games",
        ),
        ({"priority": True, "role": "training"}, "a: ... training node ... games"),
        ({"role": "training", "want": ("games",)}, "a: its `want:` names games"),
        ({"role": "selfplay", "want": ("games", "models")}, "a: its `want:` names games"),
        (
            {"role": "coordinator", "want": ("games",), "refuses": {"npz": "coordinator"}},
            "a: ... coordinator ... `receive:` or `want:` ... games",
        ),
    ],
)
def test_reason_for_wanting_is_derived_from_node_metadata(facts: dict[str, Any], sentence: str) -> None:
    member = peer("a", **facts)
    assert Census("games", [member], 3).verdict_for(member.peer, KEYS[0], "away") == WantedBecause(
        "role", Saying(sentence)
    )


def test_a_training_node_takes_games_by_its_role() -> None:
    assert why("games", TRAINERS[0]) == "role"


def test_a_selfplay_node_takes_models_and_no_games_when_there_are_copies_enough() -> None:
    assert why("models", PLAYERS[0], *TRAINERS) == "role"
    assert why("games", PLAYERS[0], *TRAINERS) == "not_wanted"


def test_a_selfplay_node_holds_games_when_nobody_else_does() -> None:
    assert why("games", PLAYERS[0]) == "holder"


def test_requested_artifact_is_wanted_unless_ineligible() -> None:
    assert why("games", PLAYERS[0], *TRAINERS, asked=True) == "asked"
    assert why("games", peer("c", role="coordinator"), asked=True) == "coordinator"


@pytest.mark.parametrize(
    ("facts", "code"),
    [({"role": "coordinator"}, "coordinator"), ({"state": "retired"}, "status"),
     ({"excluded": ("games",)}, "excluded"), ({"refuses": {"games": "disk"}}, "disk")],
)  # fmt: skip
def test_ineligible_peer_is_never_chosen(facts: dict[str, Any], code: str) -> None:
    barred = peer("barred", **facts)
    census = Census("games", [barred, *PLAYERS[:2]], copies=3)
    for key in KEYS[:200]:
        assert {member.name for member in census.chosen_backups(key, "away")} == {"play-0", "play-1"}
    assert why("games", barred, *PLAYERS[:2]) == code


@pytest.mark.parametrize(("trainers", "chosen"), [(0, 3), (1, 2), (2, 1), (3, 0)])
def test_one_holder_is_chosen_per_missing_copy(trainers: int, chosen: int) -> None:
    census = Census("games", [*TRAINERS[:trainers], *PLAYERS], copies=3)
    assert census.backups_needed("away") == chosen
    for key in KEYS[:50]:
        names = [member.name for member in census.chosen_backups(key, "away")]
        assert len(names) == chosen
        assert all(name.startswith("play") for name in names)  # the trainers are copies already


def test_origin_does_not_count_as_a_copy() -> None:
    census = Census("games", [*TRAINERS, *PLAYERS], copies=3)
    assert census.backups_needed("train-0") == 1
    assert "train-0" not in {member.name for member in census.holders(KEYS[0], "train-0")}
    players = Census("games", PLAYERS[:3], copies=3)
    assert {member.name for member in players.chosen_backups(KEYS[0], "play-0")} == {"play-1", "play-2"}


@given(st.randoms(use_true_random=False), st.integers(0, 1999))
def test_holder_choice_is_independent_of_member_order(rng: Random, index: int) -> None:
    members = [*TRAINERS[:2], *PLAYERS]
    shuffled = members.copy()
    rng.shuffle(shuffled)
    ours, theirs = Census("games", members, 4), Census("games", shuffled, 4)
    assert ours.holders(KEYS[index], "play-0") == theirs.holders(KEYS[index], "play-0")
    chosen = ours.chosen_backups(KEYS[index], "play-0")
    assert chosen == theirs.chosen_backups(KEYS[index], "play-0")
    for member in PLAYERS[1:]:
        verdict = theirs.verdict_for(member.peer, KEYS[index], "play-0")
        assert bool(verdict) is (member in chosen)


def test_holder_choice_is_stable_across_releases() -> None:
    census = Census("games", PLAYERS, 3)
    assert [member.name for member in census.chosen_backups(hash_bytes(b"pinned"), "away")] == PINNED


PINNED = ["play-4", "play-8", "play-0"]


@pytest.mark.slow
def test_holder_share_is_proportional_to_weight() -> None:
    light = [peer(f"l-{index}", ephemeral=True, disk=disk(99)) for index in range(10)]
    heavy = [peer(f"h-{index}", disk=disk(0)) for index in range(10)]
    census = Census("npz", [*light, *heavy], copies=1)
    counts = Counter(census.chosen_backups(key, "away")[0].name[0] for key in KEYS)
    assert counts["h"] / counts["l"] == pytest.approx(70 / 35, rel=0.15)
    games = Census("games", [*light, *heavy], copies=1)
    assert {games.chosen_backups(key, "away")[0].name[0] for key in KEYS} == {"h"}, (
        "games go to lasting nodes first"
    )


def test_equal_peers_hold_equal_shares() -> None:
    census = Census("games", PLAYERS, 1)
    counts = Counter(member.name for key in KEYS for member in census.chosen_backups(key, "away"))
    assert len(counts) == 10
    assert all(count == pytest.approx(200, abs=60) for count in counts.values())  # 4.5 standard deviations


def test_member_loss_moves_only_its_artifacts() -> None:
    before, after = Census("games", PLAYERS, 3), Census("games", PLAYERS[1:], 3)
    for key in KEYS[:300]:
        held = {member.name for member in before.chosen_backups(key, "away")}
        holds = {member.name for member in after.chosen_backups(key, "away")}
        assert held - {"play-0"} <= holds


def test_scores_of_adjacent_keys_are_uncorrelated() -> None:
    ups = sum(
        rendezvous(bytes(7) + bytes([index]), PLAYERS[0].peer, 1.0)
        > rendezvous(bytes(7) + bytes([index + 1]), PLAYERS[0].peer, 1.0)
        for index in range(255)
    )
    assert 90 < ups < 165


# --- shared disks ------------------------------------------------------------------------


def test_peers_that_share_a_disk_are_one_copy() -> None:
    sharing = [peer(f"nfs-{index}", storage_group="nfs") for index in range(5)]
    census = Census("games", [*sharing, *PLAYERS[:1]], copies=3)
    for key in KEYS[:100]:
        domains = [member.failure_domain for member in census.chosen_backups(key, "away")]
        assert len(domains) == len(set(domains)) == 2


def test_one_trainer_per_shared_disk_downloads_and_others_name_it() -> None:
    sharing = [peer(f"nfs-{index}", role="training", storage_group="nfs") for index in range(3)]
    census = Census("games", sharing, copies=3)
    pullers = Counter[str]()
    for key in KEYS[:300]:
        verdicts = {member.name: census.verdict_for(member.peer, key, "away") for member in sharing}
        [puller] = [name for name, verdict in verdicts.items() if verdict]
        pullers[puller] += 1
        for name, verdict in verdicts.items():
            if name != puller:
                assert isinstance(verdict, Refusal)
                assert verdict.code == "storage_group"
                assert puller in verdict.sentence
    assert len(pullers) == 3  # the load is shared
    assert census.backups_needed("away") == 2


def test_a_disk_on_which_a_trainer_keeps_a_copy_gets_no_second_one() -> None:
    player = peer("nfs-1", storage_group="nfs")
    census = Census("games", [peer("nfs-0", role="training", storage_group="nfs"), player], copies=3)
    assert census.chosen_backups(KEYS[0], "away") == []
    verdict = census.verdict_for(player.peer, KEYS[0], "away")
    assert isinstance(verdict, Refusal)
    assert verdict.code == "storage_group"


def test_peer_sharing_the_origins_disk_downloads_nothing() -> None:
    origin = peer("nfs-0", storage_group="nfs")
    other = peer("nfs-1", role="training", storage_group="nfs")
    assert why("games", other, origin, origin="nfs-0") == "storage_group"


def test_peer_sharing_a_holders_disk_gets_reason_storage_group() -> None:
    sharing = [peer(f"nfs-{index}", storage_group="nfs") for index in range(2)]
    census = Census("games", sharing, copies=3)
    verdicts = [census.verdict_for(member.peer, KEYS[0], "away") for member in sharing]
    assert sorted("holder" if verdict else verdict.code for verdict in verdicts) == [  # type: ignore[union-attr]
        "holder",
        "storage_group",
    ]


def test_a_sentence_names_the_rule_and_the_holders() -> None:
    held = Census("games", [PLAYERS[0]], 3).verdict_for(PLAYERS[0].peer, KEYS[0], "away")
    assert isinstance(held, WantedBecause)
    assert "one of the 3 copies" in held.sentence
    left = Census("games", [PLAYERS[0], *TRAINERS], 3).verdict_for(PLAYERS[0].peer, KEYS[0], "away")
    assert isinstance(left, Refusal)
    assert all(trainer.name in left.sentence for trainer in TRAINERS)
