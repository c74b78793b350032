"""Report the artifacts whose newest version no living node holds, with the node to start."""

from ringgossip._base.text import names_text
from ringgossip.content.descent import Descent, descent
from ringgossip.content.record import ArtifactKey
from ringgossip.content.successions import file_id
from ringgossip.games.stand_ins import is_stood_in_for
from ringgossip.kinds import KINDS
from ringgossip.problems import NOTE, Problem, problem
from ringgossip.protocol.peer.queries import Queries


def _is_continued(query: Queries, key: ArtifactKey) -> bool:
    """Return whether an heir has all games that a holder could compare, and as many as the newest version."""
    record = query.record(key)
    if record is None or not query.is_replaced(record):
        return False
    found = query.successions.about(key.name, file_id(record))
    if found is None or not found[0].withdrawn or (heir := query.successions.heir_of(found[1])) is None:
        return False
    had, has = record.metadata.get("games_total"), heir.metadata.get("games_total")
    return isinstance(had, int) and isinstance(has, int) and has >= had


def lost_artifacts(query: Queries, now: float) -> list[Problem]:
    """Return one problem for all of them. It names models first, and what has no version left at all."""
    unheld = query.without_holder()
    keys = [key for key in unheld if not (is_stood_in_for(query, key) or _is_continued(query, key))]
    if not keys:
        return []

    def has_older_version(key: ArtifactKey) -> bool:
        return query.fallbacks().get(key) is not None

    first = min(keys, key=lambda key: (KINDS[key.kind].rank, has_older_version(key), key))
    more = f" (and {len(keys) - 1:,} more)" if keys[1:] else ""
    bucket = query.bucket_view(now)
    state = "is on no living node"
    if bucket.artifacts and not bucket.readers:
        state += ", and no member can read the bucket"
    if has_older_version(first):
        text = f"the newest version of {first.text}{more} {state}, so readers have an older one"
    else:
        text = f"{first.text}{more} {state}"
    authors = dict.fromkeys(key.origin for key in (first, *keys))
    remedy = f"start {names_text(list(authors), 3)}; `ringgossip artifacts` shows who holds what"
    found = problem("artifacts_lost", text, remedy)
    # A machine that is preempted nearly always takes the last seconds of its growing files with it.
    is_expected = all(_had_only_grown(query, key) for key in keys)
    return [found._replace(severity=NOTE) if is_expected else found]


def _had_only_grown(query: Queries, key: ArtifactKey) -> bool:
    older, newest = query.fallbacks().get(key), query.record(key)
    if older is None or newest is None:
        return False
    return KINDS[key.kind].live and descent(older, newest) is Descent.CONTINUES
