"""The pages of the manual, by the topics of `ringgossip help`."""

from typing import NamedTuple


class Page(NamedTuple):
    path: str  # below docs/
    about: str


# Topics are released names. Give no new one a command's name: it would hide that command's options from
# `ringgossip help COMMAND`.
PARTS = {
    "Guides": {
        "starting": Page(
            "guides/start-a-cluster.md",
            "connect two machines, add settings and a second trainer, and plan your disks",
        ),
        "rsync": Page(
            "guides/replace-rsync.md", "replace a loop of rsync, and see what happens in everyday situations"
        ),
        "facade": Page(
            "guides/migrate-from-the-sync-daemon.md",
            "the sync daemon of RingRift: its hosts file, API and variables",
        ),
        "copies": Page(
            "guides/avoid-duplicate-files.md", "folders that rsync has filled: each game counts once"
        ),
        "mirrors": Page(
            "guides/mirror-checkpoints.md", "the seven rules by which checkpoints arrive and are deleted"
        ),
        "commits": Page(
            "guides/commit-each-save.md",
            "add one line to your program, so that readers get exactly what it has saved",
        ),
        "several-machines": Page(
            "guides/train-on-several-machines.md",
            "run one job on several machines, and resume it after one is lost",
        ),
        "sharing": Page(
            "guides/share-and-deliver-folders.md",
            "choose what is sent and where it arrives, and run a command for each file",
        ),
        "databases": Page(
            "guides/share-live-databases.md",
            "share live databases and logs, and collect all games in one database",
        ),
        "pipelines": Page(
            "guides/run-unchanged-programs.md",
            "run KataGo, TensorBoard or a Trainer that fails over, all unchanged",
        ),
        "recipes": Page(
            "guides/example-programs.md",
            "complete programs for PyTorch, Lightning, Hugging Face, Ray and self-play",
        ),
        "retention": Page(
            "guides/roll-back-and-free-space.md",
            "roll back a bad model, expire old data, and free disk space",
        ),
        "capacity": Page(
            "guides/outgrow-one-disk.md", "when the games outgrow one disk: trainers share the old ones"
        ),
        "operation": Page(
            "guides/monitor-and-run-as-a-service.md",
            "check and monitor a cluster, and run a peer as a service or in a container",
        ),
        "renting": Page(
            "guides/use-rented-machines.md",
            "add rented machines or Slurm jobs, and survive the loss of a spot instance",
        ),
        "volumes": Page(
            "guides/use-network-volumes.md", "work on a rented network volume, and state its size"
        ),
        "members": Page(
            "guides/add-and-remove-machines.md", "enroll a machine, remove one, or lock out a stolen one"
        ),
        "recovery": Page(
            "guides/back-up-keys-and-recover.md", "back up the keys, replace the first machine, or start over"
        ),
        "bucket": Page(
            "guides/back-up-to-a-bucket.md", "keep a copy in S3 or on a NAS, and give all machines back"
        ),
        "networks": Page(
            "guides/connect-through-firewalls.md", "connect nodes through NAT, firewalls, HTTPS or ssh"
        ),
        "upgrades": Page("guides/upgrade-or-downgrade.md", "upgrade a cluster, or go back"),
        "simulation": Page(
            "guides/simulate-faults.md", "test a cluster against faults, write stories, and compare settings"
        ),
    },
    "Reference": {
        "guarantees": Page(
            "reference/guarantees.md",
            "what is kept, what is deleted and when, and what ringgossip cannot know",
        ),
        "history": Page(
            "reference/version-history.md", "which earlier versions you can bring back, and for how long"
        ),
        "concepts": Page("reference/glossary.md", "the glossary, and which version of a file you get"),
        "commands": Page("reference/commands.md", "every command, its exit codes and what --json prints"),
        "configuration": Page(
            "reference/configuration.md",
            "every key of node.yaml, such as bandwidth limits; variables; reloading",
        ),
        "problems": Page("reference/problem-codes.md", "problem codes, log lines and the answers of explain"),
        "python": Page(
            "reference/python-api.md", "the client and the embedded peer: methods, events and errors"
        ),
        "kinds": Page(
            "reference/file-kinds-and-metadata.md",
            "what is checked in each kind; names, metadata and custom kinds",
        ),
        "rules": Page(
            "reference/folder-rules.md",
            "shared and delivered folders: checkpoint folders, sidecars and pointers",
        ),
        "sqlite": Page(
            "reference/sqlite.md", "live and collected databases: locks, tight disks and deleted games"
        ),
        "many-files": Page(
            "reference/many-files.md",
            "folders with months of old files: how changes are found, and the limits",
        ),
        "lifetimes": Page("reference/expiry-eviction-and-drain.md", "expiry, offload, keep, stop and drain"),
        "placement": Page(
            "reference/placement-and-priorities.md",
            "which node gets what: roles, copies, and traffic between regions",
        ),
        "security": Page("reference/security.md", "rights, quotas and the threat model"),
        "storage": Page("reference/data-folder-and-bucket.md", "the data folder and the bucket"),
    },
    "Internals": {
        "design": Page("internals/design.md", "protocol, wire and data formats, limits of scale"),
        "measurements": Page(
            "internals/measurements.md", "measured speed and cost, with command and hardware"
        ),
        "tested": Page("internals/what-is-tested.md", "what is tested end to end, and what is not"),
        "contents": Page("contents.md", "this list of all pages"),
    },
}
TOPICS = {topic: page for topics in PARTS.values() for topic, page in topics.items()}
TOPIC_OF_FILE = {page.path.rpartition("/")[2]: topic for topic, page in TOPICS.items()}
# a released topic, or a word that users try -> the page that covers it
ALIASES = {
    "backup": "recovery",
    "collecting": "databases",
    "collector": "databases",
    "delivering": "sharing",
    "enrolling": "members",
    "experiments": "simulation",
    "faq": "operation",
    "folders": "rules",
    "lifecycle": "guarantees",
    "migration": "facade",
    "monitoring": "operation",
    "publishing": "sharing",
    "questions": "operation",
    "revoking": "members",
    "routes": "networks",
    "selfplay": "recipes",
    "services": "operation",
    "sidecars": "rules",
    "simulators": "simulation",
    "space": "retention",
    "spot": "renting",
    "stories": "simulation",
    "systemd": "operation",
    "tables": "databases",
}
