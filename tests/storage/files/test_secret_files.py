"""Which files are secrets, and which only look like one."""

import json
import pickle
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ringgossip.identity.authority import create_cluster
from ringgossip.identity.tokens import make_token
from ringgossip.storage.files import secret_files
from ringgossip.storage.files.secret_files import CredentialNames, secret_at, secret_inside
from ringgossip.storage.files.secret_scopes import Area, Scope, area_of, scope_in, secret_scope
from ringgossip.storage.files.secret_search import HEAD_BYTES, search_bytes
from ringgossip.storage.files.sqlite_files import is_journal
from tests.helpers.made_up_tokens import LINES, hub_token, training_args

KEY = Ed25519PrivateKey.generate()
PEM = serialization.Encoding.PEM
PRIVATE = KEY.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
OPENSSH = KEY.private_bytes(PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption())
PUBLIC = KEY.public_key().public_bytes(PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def secret_in(content, scope=Scope.DATA):
    secret = search_bytes(content, scope)
    return "" if secret is None else secret.reason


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


@pytest.mark.parametrize("scope", [Scope.DATA, Scope.RUN, Scope.LOG])
def test_our_token_is_found_anywhere_in_a_text(token, scope):
    assert "token" in secret_in(LINES * 30 + token + LINES, scope)


@pytest.mark.parametrize("edge", [HEAD_BYTES, 1 << 20])
def test_token_is_found_across_the_edge_of_a_read(edge):
    for before_edge in range(40):
        assert secret_in(b" " * (edge - before_edge) + hub_token().encode() + b"\n" * 100, Scope.RUN)


def test_longer_word_is_no_token_although_a_read_ends_in_it():
    for before_edge in (25, 37):
        assert not secret_in(b" " * (2**20 - before_edge) + hub_token().encode() + b"AndMore\n", Scope.RUN)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("lines", [0, 10])
def test_token_is_found_in_utf_16_with_a_byte_order_mark(encoding, lines):
    script = f'\ufeff# caf\xe9 \u4e00\n{LINES.decode() * lines}$env:HF_TOKEN="{hub_token()}"\n'
    assert "Hugging Face" in secret_in(script.encode(encoding), Scope.RUN)


def test_scan_finds_a_token_that_is_appended_in_utf_16(tmp_path):
    path = tmp_path / "job.log"
    path.write_text(LINES.decode(), "utf-16")
    assert not secret_at(path, Scope.LOG)
    with path.open("a", encoding="utf-16") as log:
        log.write(f"{hub_token()}\n")
    assert secret_at(path, Scope.LOG)


def test_token_is_found_after_the_zeros_of_a_cleared_log(token):
    assert secret_in(bytes(3 << 20) + LINES + token)


def test_log_is_searched_although_it_has_binary_parts(token):
    assert secret_in(b"\0\xff" + LINES + token, Scope.LOG)


@pytest.mark.parametrize(
    "start",
    [
        b"\0\xff",
        bytes(2 << 20) + b"\xff\0",
        (2**17).to_bytes(8, "little") + b'{"__metadata__":{"notes":"',
        b"SQLite format 3\0",
    ],
    ids=["raw", "raw with zeros", "safetensors with a long header", "database"],
)
def test_weights_and_databases_are_not_searched(token, start):
    assert not secret_in(start + LINES * 2 + token, Scope.RUN)


@pytest.mark.parametrize("protocol", [2, 5])
@pytest.mark.parametrize("is_zip", [True, False])
def test_pickled_arguments_are_a_secret_only_with_a_token(protocol, is_zip):
    assert "Hugging Face" in secret_in(training_args(hub_token(), protocol, is_zip), Scope.ARGUMENTS)
    assert not secret_in(training_args(None, protocol, is_zip), Scope.ARGUMENTS)


def test_cut_or_garbled_arguments_are_searched_without_an_error():
    whole = training_args(None)
    for at in range(len(whole)):
        assert not secret_in(whole[:at], Scope.ARGUMENTS)
        assert not secret_in(whole[:at] + b"\x8e" + whole[at + 1 :], Scope.ARGUMENTS)


SCOPES = {
    Scope.ARGUMENTS: [
        "models training_args.bin",
        "models checkpoint-5/training_args.bin",
        "actor checkpoint-5/training_args.bin",
        "dataset training_args.bin",
    ],
    Scope.LOG: [
        "models slurm-7.out",
        "files a/events.out.tfevents.1.gpu",
        "logs job.log.1",
        "models run-x.wandb",
        "policy slurm-7.out",
    ],
    Scope.RUN: [
        "models train.sh",
        "models hf/token",
        "models config.json",
        "models data_config.json",
        "models data/prepare.py",
        "models data/hf_token.txt",
        "models metrics.jsonl",
        "models logs/7.jsonl",
        "models me_accessKeys.csv",
        "files notes.txt",
        "job-scripts train.py",
        "code run.sh",
        "logs train.jsonl",
        "logs=data train.jsonl",
        "files=logs train.jsonl",
        "models=lightning_logs version_0/train.csv",
        "models=data notes.txt",
        "models data/logs/7.jsonl",
        "files=data download.sh",
        "files=data requirements.txt",
        "ckpt train.sh",
        "actor=checkpoints args.json",
    ],
    Scope.DATA: [
        "games selfplay.jsonl",
        "npz arrays.json",
        "dataset corpus.txt",
        "dataset code/upload.py",
        "dataset syslog.log",
        "dialogs 1.txt",
        "rollouts 1.json",
        "models train.jsonl",
        "models data/corpus.txt",
        "models rollouts/7.json",
        "files samples-12.txt",
        "files=data train.json",
        "files alpaca_data.json",
        "files=logs rollouts/run-7.json",
        "models=checkpoints generated_predictions.txt",
        "models=checkpoints checkpoint-5/eval.jsonl",
        "ckpt eval/samples_gsm8k.json",
        "dataset=logs syslog.log",
        "code-dataset a/train.sh",
        "stack=code repo/scripts/config.json",
        "events=events 1.json",
    ],
}


def located(file):
    """Return the kind, name and source for `KIND[=FOLDER] NAME`. The folders above the shared one mislead."""
    share, name = file.split()
    kind, _, folder = share.partition("=")
    return kind, name, Path("/logs/data", folder or "shared", name)


@pytest.mark.parametrize("scope", SCOPES)
def test_kind_folder_and_name_decide_what_a_file_is_searched_for(scope):
    assert [file for file in SCOPES[scope] if secret_scope(*located(file)) is not scope] == []


@pytest.mark.parametrize("scope", SCOPES)
def test_file_has_the_same_scope_if_its_folder_is_sent_whole(scope):
    for kind, name, source in map(located, SCOPES[scope]):
        folder, _, file = name.rpartition("/")
        if folder:
            assert scope_in(area_of(kind, f"{folder}/", source.parent), file) is scope


def test_file_under_another_name_is_judged_with_its_parent_folder():
    assert secret_scope("files", "a/b/latest.jsonl", Path("/data/logs/train.jsonl")) is Scope.RUN


@pytest.fixture
def reads(monkeypatch):
    """The lengths of the reads of users' files."""
    lengths = []
    read_bytes = secret_files.read_bytes

    def counted(fd, length, offset):
        lengths.append(length)
        return read_bytes(fd, length, offset)

    monkeypatch.setattr(secret_files, "read_bytes", counted)
    return lengths


@pytest.mark.parametrize("has_token", [False, True])
def test_scan_of_a_growing_log_reads_only_a_little_of_it(tmp_path, reads, has_token):
    path = tmp_path / "job.log"
    with path.open("wb", buffering=0) as log:
        log.write(LINES * 20 + hub_token().encode() * has_token + b"\n")
        secret_at(path, Scope.LOG)
        reads.clear()
        log.write(b"loss 0.5\n")
    assert bool(secret_at(path, Scope.LOG)) == has_token
    assert sum(reads) < 2 * HEAD_BYTES


def test_scan_finds_a_token_that_was_appended_in_two_parts(tmp_path):
    path, token = tmp_path / "job.log", hub_token().encode()
    with path.open("wb", buffering=0) as log:
        log.write(LINES * 2 + token[:10])
        assert not secret_at(path, Scope.LOG)
        log.write(token[10:] + b"\n")
    assert secret_at(path, Scope.LOG)


@pytest.mark.parametrize("is_scanned", [False, True])
def test_publication_of_a_folder_finds_an_edit_that_looks_like_an_append(tmp_path, is_scanned):
    path, token = tmp_path / "job.log", hub_token().encode()
    path.write_bytes(LINES + b" " * len(token) + b"\n" + LINES)
    assert not secret_inside(Area.RUN, tmp_path, "job.log")
    path.write_bytes(LINES + token + b"\n" + LINES * 2)
    if is_scanned:
        assert not secret_inside(Area.RUN, tmp_path, "job.log")
    assert secret_inside(Area.RUN, tmp_path, "job.log", exact=True)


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
