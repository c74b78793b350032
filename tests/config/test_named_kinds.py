"""A share or a delivery may name a kind of its own, which the other keys then take."""

import pickle

import pytest

from ringgossip._base.locations import LAST_COMMAND
from ringgossip.cli.peer_options import folder_flags
from ringgossip.config import load_config
from ringgossip.errors import ConfigError, UsageError
from ringgossip.identity.certificate import read_rights
from ringgossip.kind_names import kind_or_name
from ringgossip.kinds import KINDS
from ringgossip.protocol.settings import rules_of
from ringgossip.runtime.settings import apply_reload

DELIVERS = "deliver: [{kind: rollouts, folder: in}]\n"
MENTIONS = [
    "want: [rollouts]",
    "want: [{kind: rollouts, match: 'a*'}]",
    "receive: [models, rollouts]",
    "copies_per_kind: {rollouts: 1}",
    "exclude: {gpu-7: [rollouts]}",
    "keep: [{kind: rollouts, newest: 5}]",
    "retention: [{kind: rollouts, seconds: 1d}]",
    "bucket: {url: 's3://b-1', kinds: [rollouts]}",
]


def load(folder, text, **options):
    (path := folder / "node.yaml").write_text(f"cluster: c\nnode: n\ndata: data\ncredentials: keys\n{text}")
    return load_config(path, {}, **options)


@pytest.mark.parametrize("word", ["rollouts", "frames", "samples", "profiles", "npy-files", "Data_2"])
def test_any_valid_name_is_a_kind_like_files(word):
    kind = KINDS[kind_or_name(word)]
    assert (kind.name, kind.appends, kind.wanted_by) == (word.lower(), True, ())
    assert kind.name not in KINDS
    assert read_rights([kind.name]) == (kind.name,)


@pytest.mark.parametrize(
    ("word", "meant"),
    [("modles", "models"), ("gams", "games"), ("gamess", "games"), ("npy", "npz"), ("file", "files")],
)
def test_name_one_edit_from_a_built_in_kind_is_refused_also_in_rights(word, meant):
    for read in (kind_or_name, lambda word: read_rights([word])):
        with pytest.raises(UsageError, match=f"did you mean '{meant}'"):
            read(word)


@pytest.mark.parametrize("word", ["all", "none", "certificates", "2d", "a/b", "x" * 33, "données"])
def test_reserved_or_invalid_name_is_refused(word):
    with pytest.raises(UsageError, match="is not a kind"):
        kind_or_name(word)


@pytest.mark.parametrize("line", MENTIONS)
def test_other_keys_take_a_name_only_if_a_folder_has_it(tmp_path, line):
    assert load(tmp_path, f"{line}\n{DELIVERS}").named_kinds == ("rollouts",)
    assert load(tmp_path, line, flags=folder_flags(["rollouts=out"], [])).named_kinds == ("rollouts",)
    with pytest.raises(ConfigError, match=r"node\.yaml:5: .*'rollouts' is not a kind.*--share rollouts=DIR"):
        load(tmp_path, line)


def test_file_is_valid_for_the_flags_of_the_last_start_but_not_for_a_start_without_them(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / LAST_COMMAND).write_text("ringgossip peer --deliver rollouts=/in\n")
    assert load(tmp_path, MENTIONS[0]).want == ("rollouts",)
    with pytest.raises(ConfigError):
        load(tmp_path, MENTIONS[0], flags={})


def test_all_includes_the_names_of_flags_but_a_list_of_the_built_in_kinds_does_not(tmp_path):
    text = "want: all\nreceive: all\nexclude: {gpu-7: all}\nbucket: {url: 's3://b-1', kinds: all}\n"
    flags = folder_flags(["rollouts=out"], [])
    for words, expected in [("all", (*KINDS, "rollouts")), (f"[{', '.join(KINDS)}]", tuple(KINDS))]:
        config = load(tmp_path, text.replace("all", words), flags=flags)
        assert config.want == config.receive == config.excluded("gpu-7") == config.bucket.kinds == expected
        assert pickle.loads(pickle.dumps(config)) == config


def test_bucket_keeps_every_kind_and_name_by_default(tmp_path):
    config = load(tmp_path, f"{DELIVERS}bucket: {{url: 's3://b-1'}}")
    assert rules_of(config).bucket.stored_kinds == ("games", "models", "npz", "files", "rollouts")


def test_thirteenth_name_is_refused_with_the_reason(tmp_path):
    shares = [f"name-{number}=out-{number}" for number in range(13)]
    assert len(load(tmp_path, "", flags=folder_flags(shares[:12], [])).named_kinds) == 12
    with pytest.raises(ConfigError, match="13 names of their own, and a node can tell the others of 12"):
        load(tmp_path, "", flags=folder_flags(shares, []))


def test_keys_with_a_new_name_wait_for_a_restart(tmp_path):
    old, new = load(tmp_path, ""), load(tmp_path, f"{DELIVERS}{MENTIONS[5]}\ncopies: 1")
    config, applied, waiting = apply_reload(old, new)
    assert (applied, set(waiting), config.deliver) == (("copies",), {"deliver", "keep"}, ())
    assert apply_reload(old, new, ("rollouts",))[2] == ()
