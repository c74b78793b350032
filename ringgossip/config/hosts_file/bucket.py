"""Derive one host's `bucket:` from the sync daemon's `sync_routing.s3`.

`config import` prints the block, but a peer that runs from the hosts file does not use it: uploads cost money
and need keys and an extra, so an upgrade must not start them.
"""

from typing import Final

from ringgossip.config.hosts_file.rules import ClusterRules, HostRules, Notice, S3Rules, Setting

# Our objects get a folder of their own, because the sync daemon's scripts mirror and prune the rest.
FOLDER: Final = "ringgossip"
S3_KINDS: Final = ("games", "models", "npz")


def bucket_url(name: str, prefix: str) -> str:
    """Return the URL of our folder in the sync daemon's bucket."""
    return "/".join(("s3:/", name, *filter(None, prefix.split("/")), FOLDER))


def bucket_settings(rules: ClusterRules, host: HostRules) -> tuple[Setting, ...]:
    """Return the keys of `bucket:`; none if the host neither uploads nor downloads."""
    s3 = rules.s3
    if s3 is None:
        return ()
    writes = _writes(s3, host)
    kinds = s3.pushed if writes else s3.pulled
    if not kinds:
        return ()

    def setting(key: str, value: object, field: str, why: str = "") -> Setting:
        line = rules.lines.get(f"s3.{field}")
        return Setting(f"bucket.{key}", value, line, why if line else why or "the sync daemon's default")

    line = rules.lines["s3"]
    return (
        setting("url", bucket_url(s3.bucket, s3.prefix), "bucket", "needs AWS keys and the extra [bucket]"),
        setting("region", s3.region, "region"),
        Setting("bucket.kinds", list(kinds), line, "from primary_for_*" if writes else "from pull_*"),
        setting("write", writes, "writers"),
        *([setting("interval_seconds", s3.interval_seconds, "interval_seconds")] if writes else []),
    )


def bucket_notices(rules: ClusterRules, host: HostRules) -> list[Notice]:
    """Return what the block will not do as it did in the sync daemon."""
    s3, texts = rules.s3, []
    if s3 is None:
        return []
    if _writes(s3, host) and s3.pushed != s3.pulled:
        texts.append("pull_* and primary_for_* differ, but a node fetches the kinds that it uploads")
    writers = [each for each in rules.hosts.values() if _writes(s3, each) and each.state == "ready"]
    if s3.pushed and not writers:
        texts.append("nothing is uploaded, because no ready host is in push_enabled_hosts")
    elif lacking := [kind for kind in s3.pushed if not any(rules.receives(each, kind) for each in writers)]:
        texts.append(
            f"the {', '.join(lacking)} of other hosts are not uploaded, because no host in "
            "push_enabled_hosts may receive them: add a host that may, or change its `receive:`"
        )
    return [Notice(rules.lines["s3"], "sync_routing.s3", text) for text in texts]


def _writes(s3: S3Rules, host: HostRules) -> bool:
    return bool(s3.pushed) and (not s3.writers or host.name in s3.writers)
