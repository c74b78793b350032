"""The table of the copies that each purpose needs."""

import pytest

from ringgossip.protocol.replicas.holdings.required_copies import (
    NEEDS,
    Copy,
    Holder,
    Purpose,
    Shortfall,
    are_enough,
    shortfall,
)


def copies(holders):
    return [Copy(domain, Holder[name]) for domain, name in enumerate(holders.split())]


@pytest.mark.parametrize(
    ("purpose", "enough", "too_few"),
    [
        (Purpose.STOP, "EPHEMERAL", "NONE"),
        (Purpose.STOP, "BUCKET_READABLE", "BUCKET_LISTED"),
        (Purpose.DRAIN_OWN, "EPHEMERAL EPHEMERAL BUCKET_AUDITED", "LASTING LASTING BUCKET_READABLE"),
        (Purpose.DRAIN_OWN, "BUCKET_TRUSTED", "BUCKET_AUDITED"),
        (Purpose.DRAIN_HELD, "EPHEMERAL_AUTHOR", "BUCKET_AUDITED"),
        (Purpose.DRAIN_HELD, "CONSUMER", "LASTING LASTING"),
        (Purpose.DRAIN_HELD, "LASTING LASTING EPHEMERAL", "EPHEMERAL"),
        (Purpose.OFFLOAD, "LASTING LASTING BUCKET_TRUSTED", "LASTING LASTING EPHEMERAL LASTING_AUTHOR"),
        (Purpose.EVICTION, "LASTING EPHEMERAL EPHEMERAL", "LASTING LASTING LASTING_AUTHOR BUCKET_TRUSTED"),
        (Purpose.RELEASE, "LASTING_AUTHOR", "BUCKET_TRUSTED"),
        (Purpose.DELETED_FILE, "EPHEMERAL", "BUCKET_LISTED"),
        (Purpose.DELETED_FILE, "BUCKET_READABLE", "BUCKET_LISTED"),
        (Purpose.EXPIRY, "EPHEMERAL EPHEMERAL", "EPHEMERAL LASTING_AUTHOR"),
        (Purpose.EXPIRY, "LASTING", "EPHEMERAL"),
        (Purpose.EXPIRY, "BUCKET_READABLE", "BUCKET_LISTED"),
        (Purpose.REPAIR, "EPHEMERAL EPHEMERAL BUCKET_LISTED", "LASTING LASTING LASTING_AUTHOR"),
    ],
)
def test_needs_with_a_target_of_three(purpose, enough, too_few):
    assert are_enough(purpose, copies(enough), target=3)
    assert shortfall(purpose, copies(too_few), target=3) is Shortfall.TOO_FEW


@pytest.mark.parametrize("purpose", Purpose)
def test_no_purpose_does_without_a_copy(purpose):
    assert purpose in NEEDS and not are_enough(purpose, [], target=0)


def test_nodes_that_share_a_disk_count_once():
    assert not are_enough(Purpose.EVICTION, [Copy("nfs", Holder.LASTING)] * 2, target=2)


@pytest.mark.parametrize("purpose", [Purpose.EVICTION, Purpose.RELEASE])
def test_lasting_node_does_not_leave_a_version_to_ephemeral_ones(purpose):
    assert shortfall(purpose, copies("EPHEMERAL BUCKET_LISTED")) is Shortfall.ONLY_EPHEMERAL
    assert shortfall(purpose, copies("EPHEMERAL BUCKET_READABLE")) is Shortfall.NONE
    assert shortfall(purpose, copies("EPHEMERAL"), is_ephemeral=True) is Shortfall.NONE
