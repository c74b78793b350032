"""Check the kinds that a configuration mentions against those that its folders name.

`keep: [{kind: rollouts, newest: 5}]` is right on a node with `--deliver rollouts=./in`, and a mistake on any
other. A key cannot judge that alone, because the folders may come from flags.
"""

from collections.abc import Iterable

from ringgossip.config.settings import PeerConfig
from ringgossip.errors import ConfigError, UsageError
from ringgossip.kind_names import all_kinds
from ringgossip.kinds import KINDS, MAX_KINDS, normalise_kind


def kinds_by_key(config: PeerConfig) -> dict[str, list[str]]:
    """Return the kinds that each key mentions, by the name of its attribute."""
    bucket_kinds = None if config.bucket is None else config.bucket.kinds
    return {
        "deliver": [rule.kind for rule in config.deliver],
        "want": [*(config.want or ())],
        "want_filters": [wanted.kind for wanted in config.want_filters],
        "receive": [*(config.receive or ())],
        "copies_per_kind": [kind for kind, _ in config.copies_per_kind],
        "exclude": [kind for _, kinds in config.exclude for kind in kinds],
        "keep": [limit.kind for limit in config.keep],
        "retention": [rule.kind for rule in config.retention],
        "bucket.kinds": [*(bucket_kinds or ())],
    }


def check_kinds(config: PeerConfig, of_flags: Iterable[str] = ()) -> None:
    """Raise `ConfigError` if there are too many kinds, or a key mentions one that no folder has.

    `of_flags` are the kinds of folders that the peer was started with, but that are not in `config`.
    """
    room = MAX_KINDS - len(KINDS)
    if len(config.named_kinds) > room:
        raise ConfigError(
            f"the folders have {len(config.named_kinds)} names of their own, and a node can tell the others "
            f"of {room}: let some folders share a name, with a subfolder for each"
        )
    known = all_kinds((*config.named_kinds, *of_flags))
    lines = []
    for key, kinds in kinds_by_key(config).items():
        for kind in dict.fromkeys(kind for kind in kinds if kind not in known):
            try:
                normalise_kind(kind, known)
            except UsageError as error:
                lines.append(_line(config, key, str(error)))
    if lines:
        raise ConfigError("\n".join(lines))


def _line(config: PeerConfig, key: str, text: str) -> str:
    """Return `source: key: text`. The filters of `want` have moved to `want_filters`."""
    if key == "want_filters" and config.origin(key) == "default":
        key = "want"
    source = config.origin(key)
    return f"{key}: {text}" if source == "default" else f"{source}: {key}: {text}"
