"""Counters, ids and scores in the names that trainers and data tools write."""

import pytest

from ringgossip.content.order import numbers, pattern_of


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ("checkpoint-900/", "checkpoint-1000/"),
        ("iter_00000009/", "iter_00000010/"),
        ("loss=0.91-epoch=9.ckpt", "loss=-1.5e-05-epoch=10.ckpt"),
        ("weights.09-0.45.h5", "weights.10-0.3.h5"),
        ("9f86d081884c7d65-0.parquet", "0a1b2c3d4e5f6a7b-1.parquet"),
        ("99999999-1234-4abc-8def-0123456789ab-1.npz", "0b1c2d3e-aaaa-4000-8000-111111111111-2.npz"),
    ],
)
def test_names_of_one_series_share_a_template_and_rise(earlier, later):
    assert pattern_of(earlier) == pattern_of(later)
    assert numbers(earlier) < numbers(later)


def test_words_are_no_ids():
    assert pattern_of("face-1.pt") != pattern_of("beef-1.pt")
