"""Which texts have a common token, and which only look so."""

import json
import string

import pytest

from ringgossip.storage.files.token_shapes import COMMON, MAX_MATCH_BYTES, find_token
from tests.helpers.made_up_tokens import BASE62, HEX, drawn, hub_token

HASH = drawn(40, HEX)
KEY_ID = drawn(15, string.ascii_uppercase) + "7"
AWS_SECRET = drawn(40, BASE62 + "+/")
JWT = f"eyJ{drawn(60, BASE62)}.{drawn(300, BASE62)}"

TOKENS = {
    "hub": hub_token(),
    "hub in a URL": f"git clone https://me:{hub_token()}@hub.invalid/model",
    "hub after a colour": f"\x1b[1m{hub_token()}\x1b[0m",
    "hub after a newline": f"token:\n{hub_token()}\n",
    "hub by OAuth": f"hf_oauth_{JWT}",
    "wandb": f"wandb_v1_{drawn(27, BASE62)}_{drawn(49, BASE62)}",
    "wandb in a script": f'export WANDB_API_KEY="${{WANDB_API_KEY:-{HASH}}}"',
    "wandb in its settings": f"[default]\napi_key = {HASH}",
    "wandb of a private server": f"WANDB_API_KEY=local-{HASH}",
    "wandb in a command": f"+ wandb login --relogin {HASH}",
    "wandb in a call": f'wandb.login(key="{HASH}")',
    "wandb in the environment": f'os.environ["WANDB_API_KEY"] = "{HASH}"',
    "wandb as a default": f'add_argument("--wandb-key", type=str, default="{HASH}")',
    "wandb in a run's config": f"wandb_token:\n  value: {HASH}",
    "wandb as a nested key": f"wandb:\n  key: {HASH}",
    "wandb as a later nested key": f"logger:\n  wandb:\n    project: small\n    key: {HASH}",
    "wandb in nested JSON": json.dumps({"wandb": {"key": HASH}}),
    "wandb in a netrc": f"machine api.wandb.ai\n  login user\n  password {HASH}",
    "aws ID": f"AKIA{KEY_ID},{AWS_SECRET}",
    "aws temporary ID": f'Session("ASIA{KEY_ID}")',
    "aws secret": f"export AWS_SECRET_ACCESS_KEY={AWS_SECRET}",
    "aws secret from STS": json.dumps({"SecretAccessKey": AWS_SECRET}),
    "aws secret in short": f"aws_secret_key: {AWS_SECRET}",
    "github": f"ghp_{drawn(36, BASE62)}",
    "github by OAuth": f"oauth_token: gho_{drawn(36, BASE62)}",
    "github of an app": f"ghs_4711_{JWT}",
    "github, fine-grained": f"github_pat_{drawn(22, BASE62)}_{drawn(59, BASE62)}",
}

HARMLESS = {
    "git hashes": json.dumps({"commit": HASH, "_commit_hash": HASH, "wandb_run": HASH, "cache_key": HASH}),
    "hash after an empty key": f"api_key: null\nrevision: {HASH}",
    "key of the next section": f"wandb:\n  project: small\ncache:\n  key: {HASH}",
    "longer hash": f"api_key: {drawn(64, HEX)}",
    "names": "hf_model hf_hub_download hf_llama3instruct8bchatfinetuned2025v",
    "name with a token's length": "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 = 1",
    "name with a hash": f"hf_{HASH}",
    "vocabulary": json.dumps({"hf_": 1, "ghp_": 2, "AKIA": 3, "api_key": 4, "ASIAPACIFICSOUTHEAST": 5}),
    "placeholders": f"hf_{'xX' * 17} ghp_{'x' * 36} WANDB_API_KEY={'0' * 40}",
    "variables": "HF_TOKEN=$HF_TOKEN WANDB_API_KEY=$(cat key) AWS_SECRET_ACCESS_KEY=${SECRET}",
    "aws's example": f"AKIA{KEY_ID[:9]}EXAMPLE aws_secret_access_key = {AWS_SECRET[:30]}EXAMPLEKEY",
    "presigned URL": f"https://s3.invalid/a?X-Amz-Credential=AKIA{KEY_ID}%2F20260101&X-Amz-Signature={HASH}",
    "protein": f"MKVAKIA{drawn(16, 'ACDEFGHIKLMNPQRSTVWY')}",
    "base64": f"{drawn(50, BASE62)}{hub_token()}-{drawn(50, BASE62)}",
}


def has_token(text):
    return find_token(text.encode(), COMMON, is_end=True) is not None


@pytest.mark.parametrize("name", TOKENS)
def test_token_is_found_also_in_json_inside_a_string(name):
    text = TOKENS[name]
    assert has_token(text) and has_token(f"{text}\n")
    assert has_token(json.dumps({"message": json.dumps({"command": text})}))


@pytest.mark.parametrize("name", HARMLESS)
def test_lookalike_is_no_token(name):
    assert not has_token(HARMLESS[name]) and not has_token(f"{HARMLESS[name]}\n")


@pytest.mark.parametrize("name", ["hub", "wandb", "wandb in its settings", "aws secret", "github"])
def test_token_that_lacks_its_last_characters_counts_at_the_end_of_a_file(name):
    assert all(has_token(TOKENS[name][:-missing]) for missing in range(1, 18))


def test_every_shape_has_an_example_that_fits_between_two_reads():
    for shape in COMMON:
        texts = [text.lower() if shape.ignores_case else text for text in TOKENS.values()]
        matches = [match for text in texts if (match := shape.pattern.search(text.encode()))]
        assert matches and all(len(match[0]) < MAX_MATCH_BYTES for match in matches), shape.pattern
