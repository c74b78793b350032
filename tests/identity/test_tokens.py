"""Join tokens: parsing, one-line errors, joining, and the limits of what a token holder can do."""

import base64
import itertools
import string
import time
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.errors import CredentialsError, PeerMisbehaved, RinggossipError, UsageError
from ringgossip.identity import tokens
from ringgossip.identity.authority import DAY, certificate_builder, create_cluster, enroll
from ringgossip.identity.certificate import (
    MAX_CERTIFICATE_BYTES,
    READ_RIGHTS,
    Grant,
    NodeCertificate,
    pack_rights,
)
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.tokens import Token, join, make_token, read_token

SEEDS = ("10.0.0.1:7946",)
CHARACTERS = string.ascii_letters + string.digits + "-_"


@pytest.fixture(scope="module")
def token(cluster) -> Token:
    return make_token(cluster.folder, "vast-*", seeds=SEEDS, ephemeral=True)


@pytest.fixture(scope="module")
def text(token: Token) -> str:
    return token.text()


def refusal(text: str) -> str:
    with pytest.raises(UsageError) as caught:
        read_token(text)
    return str(caught.value)


# --- token text -----------------------------------------------------------------------------------


@given(
    st.from_regex(r"[a-z][a-z0-9-]{0,20}", fullmatch=True),
    st.lists(st.sampled_from(["a.example:1", "10.0.0.1:7946", "[::1]:65535"]), min_size=1, max_size=5),
    st.booleans(),
)
def test_token_text_round_trips(cluster, prefix: str, seeds: list[str], ephemeral: bool) -> None:
    made = make_token(cluster.folder, f"{prefix}*", seeds=tuple(seeds), ephemeral=ephemeral)
    read = read_token(f" {made.text()}\n")
    assert (read.grant, read.seeds, read.ephemeral) == (made.grant, tuple(seeds), ephemeral)
    assert read.names == f"{prefix}*"
    assert read.key.private_bytes_raw() == made.key.private_bytes_raw()
    assert read.authority.verify(join_in_memory(read)) is None


def join_in_memory(token: Token, key: Ed25519PrivateKey | None = None) -> NodeCertificate:
    key = key or Ed25519PrivateKey.generate()
    return NodeCertificate.parse(tokens._certificate(token, key, int(time.time())))


def test_token_is_one_shell_safe_line(text: str) -> None:
    assert set(text) <= set(CHARACTERS)
    assert len(text) < 600


@given(st.data())
def test_wrong_character_is_detected_without_leaking_the_token(text: str, data: st.DataObject) -> None:
    position = data.draw(st.integers(0, len(text) - 1))
    wrong = data.draw(st.sampled_from([one for one in CHARACTERS + "!é" if one != text[position]]))
    said = refusal(text[:position] + wrong + text[position + 1 :])
    assert "\n" not in said
    assert not any(text[at : at + 12] in said for at in range(12, len(text) - 12))


@pytest.mark.parametrize("seed", ["a:1", "ab:1", "abc:1"])
def test_a_wrong_last_character_is_found_also_where_base64_has_bits_to_spare(cluster, seed: str) -> None:
    text = make_token(cluster.folder, "vast-*", seeds=(seed,)).text()
    for wrong in CHARACTERS.replace(text[-1], ""):
        assert "was changed" in refusal(text[:-1] + wrong)


@given(st.data())
def test_truncated_token_is_reported(text: str, data: st.DataObject) -> None:
    left = data.draw(st.integers(len("ringgossip1_"), len(text) - 1))
    assert "token is missing" in refusal(text[:left])


@given(st.text(CHARACTERS, min_size=1, max_size=9))
def test_appended_text_is_reported(text: str, more: str) -> None:
    assert "appended" in refusal(text + more)


@pytest.mark.parametrize(
    ("said", "cause"),
    [
        ("", "there is no token"),
        ("tskey-auth-123", "begin with ringgossip1_"),
        ("ringgossip2_abcd", "later version of ringgossip"),
    ],
)
def test_text_that_is_not_a_token_is_reported(said: str, cause: str) -> None:
    assert cause in refusal(said)


def test_a_printed_token_shows_no_secret(token: Token) -> None:
    assert "PrivateKey" not in repr(token)


def test_a_token_holds_none_of_the_gossip_keys(cluster, token: Token) -> None:
    ring = Credentials.load(cluster.alice).gossip_keys
    said = token.text().removeprefix("ringgossip1_")
    body = base64.urlsafe_b64decode(said + "=" * (-len(said) % 4))
    assert token.key.private_bytes_raw() in body, "a secret that it does hold"
    assert not any(ring.get(name) in body for name in ring.ids())


@pytest.mark.parametrize(
    ("wrong", "cause"),
    [
        ({"names": "vast"}, "an asterisk"),
        ({"names": "*"}, "an asterisk"),
        ({"names": "a*b*"}, "an asterisk"),
        ({"names": "-*"}, "not a node name"),
        ({"names": "x" * 60 + "*"}, "not a node name"),
        ({"validity": 91 * DAY}, "at most 90 days"),
        ({"validity": 0}, "at most 90 days"),
        ({"may": tuple(f"models:{number}" + "x" * 90 for number in range(4))}, "too long"),
        ({"seeds": ()}, "--seeds"),
        ({"seeds": ("nowhere",)}, "host:port"),
    ],
)
def test_invalid_token_options_are_refused(cluster, wrong: dict[str, object], cause: str) -> None:
    with pytest.raises(RinggossipError, match="(?s).*" + cause.replace("*", r"\*")):
        make_token(cluster.folder, **({"names": "vast-*", "seeds": SEEDS} | wrong))


# --- joining --------------------------------------------------------------------------------


def test_one_token_serves_many_machines_each_with_a_name_of_its_own(
    cluster, token: Token, tmp_path: Path
) -> None:
    found = [join(token, tmp_path / str(number)) for number in range(3)]
    assert len({one.name for one in found}) == 3
    assert all(one.name.startswith("vast-") and one.grant == token.grant for one in found)
    assert all(cluster.authority.verify(one) is None for one in found)
    modes = {file.name: file.stat().st_mode & 0o777 for file in (tmp_path / "0").iterdir()}
    assert (modes["node.key"], modes["node.crt"]) == (0o600, 0o644)
    assert "gossip.keys" not in modes


def test_the_same_folder_is_the_same_node_also_with_a_new_token(
    cluster, token: Token, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = join(token, tmp_path)
    assert join(token, tmp_path) == first
    later = time.time() + 5
    monkeypatch.setattr(time, "time", lambda: later)
    newer = make_token(cluster.folder, "vast-*", seeds=SEEDS)
    # The clock may have been set back in the meantime.
    second = join(newer, tmp_path, wall=time.time() - 3 * DAY)
    assert second.name == first.name
    assert second.generation > first.generation
    assert join(token, tmp_path) == second, "a token of an old image undid a newer one"


def test_longest_names_fit_the_certificate_size_limit(tmp_path: Path) -> None:
    create_cluster(tmp_path / "authority", "c" * 64)
    longest = make_token(tmp_path / "authority", "n" * 52 + "*", seeds=SEEDS)
    certificate = join(longest, tmp_path / "node")
    assert len(certificate.der) <= MAX_CERTIFICATE_BYTES
    assert certificate.may == ("games", "npz")
    assert longest.authority.verify(certificate) is None


def test_a_token_says_what_its_nodes_may_publish(tmp_path: Path) -> None:
    create_cluster(tmp_path / "authority", "c" * 64)
    longest = ("models:" + "x" * 90, "games")
    limited = make_token(tmp_path / "authority", "n" * 52 + "*", seeds=SEEDS, may=longest)
    certificate = join(read_token(limited.text()), tmp_path / "node")
    assert certificate.may == longest
    assert len(certificate.der) <= MAX_CERTIFICATE_BYTES
    with pytest.raises(UsageError, match="too long for a token"):
        make_token(
            tmp_path / "authority", seeds=SEEDS, may=(*longest, *(f"npz:{letter * 90}" for letter in "abc"))
        )


def test_longest_read_rights_fit_in_a_token_nodes_certificate(tmp_path: Path) -> None:
    create_cluster(tmp_path / "authority", "c" * 64)
    longest = ("models:" + "x" * 57,)
    token = make_token(tmp_path / "authority", "n" * 52 + "*", seeds=SEEDS, reads=longest)
    assert join(read_token(token.text()), tmp_path / "node").reads == longest
    too_long = tuple(f"models:{letter * 90}" for letter in "abcd")
    with pytest.raises(UsageError, match="too long for a token"):
        make_token(tmp_path / "authority", seeds=SEEDS, reads=too_long)


def test_twelve_names_of_the_users_own_fit_in_a_token(tmp_path: Path) -> None:
    create_cluster(tmp_path / "authority", "cluster-ac24")
    rights = ("games", "npz", *(f"evaluations-{number}" for number in range(12)))
    token = make_token(tmp_path / "authority", seeds=SEEDS, may=rights)
    assert join(read_token(token.text()), tmp_path / "node").may == rights


def test_token_holder_cannot_widen_its_read_rights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create_cluster(tmp_path / "authority", "ringrift")
    token = make_token(tmp_path / "authority", seeds=SEEDS, reads=("models",))
    wider = x509.UnrecognizedExtension(READ_RIGHTS, pack_rights(("games", "models")))
    monkeypatch.setattr(
        "ringgossip.identity.tokens.certificate_builder",
        lambda *arguments: certificate_builder(*arguments).add_extension(wider, critical=False),
    )
    own = join(token, tmp_path / "own extension")
    assert wider.value in own.der and token.authority.verify(own) is None
    assert own.reads == ("models",)
    monkeypatch.undo()

    edited = Grant.parse(token.grant.der.replace(b"models", b"games:"))
    forged = join(replace(token, grant=edited), tmp_path / "edited grant")
    assert "not signed by this cluster's authority" in (token.authority.verify(forged) or "")


@pytest.mark.parametrize(
    ("later", "cause"),
    [
        (8 * DAY, "expired on .* make a new token"),
        (-8 * DAY, "was made on .* set the clock"),
    ],
)
def test_expired_or_future_token_names_both_dates(
    token: Token, tmp_path: Path, later: float, cause: str
) -> None:
    with pytest.raises(CredentialsError, match=cause) as caught:
        join(token, tmp_path, wall=time.time() + later)
    assert "this machine's clock says" in str(caught.value)
    assert not list(tmp_path.iterdir())


def test_join_leaves_foreign_credentials_untouched(cluster, token: Token, tmp_path: Path) -> None:
    create_cluster(tmp_path / "other", "elsewhere")
    foreign = make_token(tmp_path / "other", "vast-*", seeds=SEEDS)
    others = make_token(cluster.folder, "gpu-*", seeds=SEEDS)
    mine = join(token, tmp_path / "mine")
    enrolled = enroll(cluster.folder, "dora", tmp_path / "dora")
    for wrong, folder, cause in (
        (foreign, tmp_path / "mine", "another cluster"),
        (others, tmp_path / "mine", r"admits only gpu-\*"),
        (token, enrolled, "belongs to node dora"),
    ):
        before = {file.name: file.read_bytes() for file in folder.iterdir()}
        with pytest.raises(CredentialsError, match=cause):
            join(wrong, folder)
        assert {file.name: file.read_bytes() for file in folder.iterdir()} == before
    assert join(token, tmp_path / "mine") == mine


def test_a_damaged_certificate_is_made_again_for_the_same_name(token: Token, tmp_path: Path) -> None:
    name = join(token, tmp_path).name
    (tmp_path / "node.crt").write_bytes(b"half of it")
    assert join(token, tmp_path).name == name
    assert Credentials.load(tmp_path).name == name


# --- what the holder of a token cannot do -----------------------------------------------------


class Others:
    """Presents the victim's public key but signs with a different private key."""

    def __init__(self, victim: Ed25519PrivateKey) -> None:
        self._victim = victim

    def public_key(self) -> object:
        return self._victim.public_key()

    def sign(self, data: bytes) -> bytes:
        return Ed25519PrivateKey.generate().sign(data)


def test_token_holder_cannot_impersonate_another_node(cluster, token: Token) -> None:
    victim = Ed25519PrivateKey.generate()
    assert cluster.authority.verify(join_in_memory(token, victim)) is None
    forged = join_in_memory(token, Others(victim))  # type: ignore[arg-type]
    assert "lacks the named node's own signature" in str(cluster.authority.verify(forged))


def test_token_holder_cannot_choose_a_name_or_extend_validity(
    cluster, token: Token, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Grant, "name_of", lambda self, key: "alice")
    named = join_in_memory(token)
    monkeypatch.undo()
    assert "not derived from its key" in str(cluster.authority.verify(named))
    builder = tokens.certificate_builder
    monkeypatch.setattr(
        tokens, "certificate_builder", lambda *them: builder(*them[:-1], token.grant.not_after + 9 * DAY)
    )
    assert "validity period differs from its token" in str(cluster.authority.verify(join_in_memory(token)))


def test_grant_does_not_parse_as_a_node_certificate(token: Token) -> None:
    with pytest.raises(PeerMisbehaved, match="0 names instead of one"):
        NodeCertificate.parse(token.grant.der)


def test_node_certificate_does_not_parse_as_a_grant(cluster, token: Token, tmp_path: Path) -> None:
    for folder in (cluster.alice, tmp_path):
        if folder is tmp_path:
            join(token, tmp_path)
        with pytest.raises(RinggossipError):
            Grant.parse(Credentials.load(folder).certificate.der)


# --- links -----------------------------------------------------------------------------------


def test_every_pair_of_members_shares_a_key_across_key_rotation(
    cluster, token: Token, tmp_path: Path
) -> None:
    other = make_token(cluster.folder, "gpu-*", seeds=SEEDS)
    join(token, tmp_path / "one")
    join(token, tmp_path / "two")
    join(other, tmp_path / "three")
    members = [
        Credentials.load(cluster.alice),
        *(Credentials.load(tmp_path / name) for name in ("one", "two", "three")),
    ]
    for change in (b"", b"n" * 32):
        if change:
            members[0].gossip_keys.use(members[0].gossip_keys.add(change))
        for ours, theirs in itertools.product(members, repeat=2):
            assert ours.keys_with(theirs.certificate).text() == theirs.keys_with(ours.certificate).text()
    secret = members[0].gossip_keys.used
    assert not any(member.keys_with(members[0].certificate).get(secret) for member in members[1:])


def test_token_file_may_have_a_byte_order_mark_and_quotes(cluster, tmp_path: Path) -> None:
    text = make_token(cluster.folder, seeds=("a:1",)).text()
    (tmp_path / "token").write_text(f'"{text}"\r\n', encoding="utf-8-sig")
    assert read_token(tokens.token_text(tmp_path / "token")).text() == text
