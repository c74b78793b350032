"""Which bandwidth limit applies to one peer."""

import pytest

from ringgossip.config.settings import Bandwidth, peer_limit

MB = 1_000_000
LIMITS = Bandwidth(
    hosts=(("runpod-h100", 5 * MB),),
    globs=(("runpod-h*", 60 * MB), ("runpod-*", 100 * MB), ("vast-?", 1 * MB)),
    providers=(("vast", 50 * MB), ("Hetzner", 25 * MB)),
    peer_bytes_per_second=90 * MB,
)


@pytest.mark.parametrize(
    ("name", "provider", "rate"),
    [
        ("runpod-h100", "runpod", 5 * MB),  # per-host limit
        ("runpod-h200", "runpod", 60 * MB),  # the first matching glob wins
        ("runpod-a40", "runpod", 100 * MB),
        ("vast-1", "vast", 1 * MB),
        ("vast-12345", "vast", 50 * MB),  # provider limit
        ("box-1", "hetzner", 25 * MB),  # providers are case-insensitive
        ("lambda-1", "lambda", 90 * MB),  # default limit
    ],
)
def test_precedence_is_host_then_first_glob_then_provider_then_default(
    name: str, provider: str, rate: float
) -> None:
    assert peer_limit(name, provider, LIMITS).rate == rate


def test_the_order_of_the_file_decides_between_globs() -> None:
    turned = Bandwidth(globs=tuple(reversed(LIMITS.globs)))
    assert peer_limit("runpod-h200", "runpod", turned).rate == 100 * MB


def test_globs_are_case_sensitive() -> None:
    assert peer_limit("RUNPOD-a40", "x", LIMITS).rate == 90 * MB


def test_without_rules_there_is_no_limit_and_a_rule_is_named() -> None:
    assert peer_limit("a", "a", Bandwidth()).rate is None
    limit = peer_limit("runpod-a40", "", LIMITS)
    assert (limit.key, limit.rule) == ("bandwidth.globs", "it matches 'runpod-*'")
