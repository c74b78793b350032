"""Which files are secrets, and which only look like one."""

import json
import pickle
import sqlite3
from contextlib import closing

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ringgossip.identity.authority import create_cluster
from ringgossip.identity.tokens import make_token
from ringgossip.storage.files.secret_files import CredentialNames, secret_at, secret_in
from ringgossip.storage.files.sqlite_files import is_journal

KEY = Ed25519PrivateKey.generate()
PEM = serialization.Encoding.PEM
PRIVATE = KEY.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
OPENSSH = KEY.private_bytes(PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption())
PUBLIC = KEY.public_key().public_bytes(PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


@pytest.fixture
def token(tmp_path):
    create_cluster(tmp_path / "authority", "c")
    return make_token(tmp_path / "authority", seeds=("127.0.0.1:1",)).text().encode()


@pytest.mark.parametrize(
    "saved", [b"%s", b"%s\n", b"\xef\xbb\xbf%s\r\n", b'"%s"\n', b"#!/bin/sh\nringgossip join %s &\n"]
)
def test_token_is_a_secret_however_it_was_saved(token, saved):
    assert "token" in secret_in(saved % token)


@pytest.mark.parametrize("content", [PRIVATE, OPENSSH, PUBLIC + PRIVATE, PRIVATE.replace(b"\n", b"\r\n")])
def test_private_key_is_a_secret(content):
    assert secret_in(content) == "it is a private key"


def test_log_with_a_token_stays_a_secret_when_it_grows(tmp_path, token):
    size = (tmp_path / "job.log").write_bytes(b"+ ringgossip join %s\n" % token + b"loss 0.5\n" * 100_000)
    assert "token" in secret_at(tmp_path / "job.log", size)


def test_key_of_a_service_account_is_a_secret():
    account = {"type": "service_account", "private_key": PRIVATE.decode(), "expires": None}
    for config in (account, {"buckets": [account]}):
        assert secret_in(json.dumps(config, indent=2).encode()) == "it is a private key"


def test_zero_bytes_hide_no_token_in_a_log(token):
    assert "token" in secret_in(bytes(100) + b"ringgossip\0join\0%s\0 caf\xc3" % token)


def test_checkpoint_that_has_stored_its_arguments_is_sent(token):
    assert not secret_in(pickle.dumps({"join": token.decode(), "lr": 0.5}))


def test_corpus_may_quote_a_key():
    quoted = b"A key looks like this:\n" + PRIVATE
    sample = json.dumps({"text": quoted.decode(), "title": ""}).encode()
    for content in (PUBLIC, quoted, sample, b"ringgossip join ringgossip1_..."):
        assert not secret_in(content)


@pytest.mark.parametrize("path", [".env", "run/.env.local", "code/.git/config", ".aws/credentials"])
def test_usual_credential_file_is_known_by_name(path):
    assert path in CredentialNames(["*"])


@pytest.mark.parametrize("path", [".zarray", ".gitattributes", ".git/HEAD", "config", "gym.env", ".envs/a"])
def test_other_hidden_file_is_no_credential(path):
    assert path not in CredentialNames(["*"])


def test_match_that_spells_out_one_name_leaves_the_others_secret():
    names = CredentialNames(["*", "*/.env.example", ".aws/config"])
    assert not any(path in names for path in ("run/.env.example", ".aws/config"))
    assert all(path in names for path in ("run/.env", "run/.env.production", ".aws/credentials"))


@pytest.mark.parametrize(("top", "path"), [("huggingface", "token"), (".git", "config"), (".aws", "config")])
def test_shared_folders_own_name_counts(top, path):
    assert path in CredentialNames(["*"], top)


def test_file_is_a_journal_only_beside_its_database(tmp_path):
    for name in ("wall-street-journal", "games.db-journal"):
        (tmp_path / name).write_text("Stocks rose.")
    with closing(sqlite3.connect(tmp_path / "games.db")) as database:
        database.execute("CREATE TABLE games (id)")
    (tmp_path / "games.db-journal").write_text("Stocks rose.")
    assert is_journal(str(tmp_path / "games.db-journal"))
    assert not is_journal(str(tmp_path / "wall-street-journal"))
