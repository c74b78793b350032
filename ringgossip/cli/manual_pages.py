"""The pages of the manual. A page has one name: that of its file, its title and its topic in `help`."""

# Part -> name -> what the page has. Give no page a command's name: it would hide that command's options from
# `ringgossip help COMMAND`.
PARTS = {
    "Guides": {
        "start-a-cluster": "install, and connect two machines",
        "run-reinforcement-learning": "weights out, rollouts back",
        "change-settings": "node.yaml, and restarts",
        "add-a-second-trainer": "fail over to another machine",
        "replace-rsync": "flags, and existing copies",
        "migrate-from-the-sync-daemon": "RingRift's hosts file and API",
        "mirror-checkpoints": "what readers see",
        "commit-each-save": "send exactly what you saved",
        "train-on-several-machines": "resume after losing one",
        "share-and-deliver-folders": "choose files, and run commands",
        "share-live-databases": "follow and collect games",
        "run-unchanged-programs": "KataGo, self-play and TensorBoard",
        "example-programs": "PyTorch, Lightning, Hugging Face and Ray",
        "roll-back-and-free-space": "undo saves, and expire data",
        "outgrow-one-disk": "let trainers share the old games",
        "monitor-and-run-as-a-service": "health, metrics, systemd and containers",
        "use-rented-machines": "tokens, spot instances and Slurm jobs",
        "use-network-volumes": "their size and their limits",
        "add-and-remove-machines": "enroll, drain, retire and revoke",
        "back-up-keys-and-recover": "replace the first machine",
        "back-up-to-a-bucket": "S3 or a NAS",
        "connect-through-firewalls": "NAT, VPNs, HTTPS and ssh",
        "upgrade": "install a new release",
        "simulate-faults": "run and write stories",
        "run-experiments": "compare settings in the simulator",
    },
    "Reference": {
        "guarantees": "what you can rely on",
        "glossary": "terms, and which version counts",
        "commands": "flags, exit codes and JSON",
        "configuration": "keys of node.yaml, and variables",
        "problem-codes": "warnings and log lines",
        "python-api": "the client and the embedded peer",
        "file-kinds-and-metadata": "what is checked",
        "folder-rules": "when a file is published and delivered",
        "your-own-files": "files in the way, leftovers and dedupe",
        "mirror-rules": "how saves are inferred",
        "queues": "outboxes and inboxes",
        "sqlite": "locks, tight disks and deleted games",
        "many-files": "how changes are found; limits",
        "placement-and-priorities": "roles, copies and zones",
        "expiry-eviction-and-drain": "what is deleted, and when",
        "version-history": "what you can bring back",
        "disk-space": "how much you need",
        "data-folder-and-bucket": "what is stored there",
        "security": "rights, secrets, quotas and the threat model",
        "stories": "the simulator's keys and promises",
        "changelog": "releases, and upgrade steps",
    },
    "Internals": {
        "design": "protocol, formats and scale",
        "checkpoints": "how saves are signed",
        "replaced-machines": "how trainers agree on games",
        "simulator": "its models and their validation",
        "measurements": "speed and cost",
        "what-is-tested": "what runs end to end, and what does not",
        "contents": "this list",
    },
}
# name -> path below docs/
PAGES = {name: f"{part.lower()}/{name}.md" for part, names in PARTS.items() for name in names}
PAGES["changelog"] = "../CHANGELOG.md"
PAGES["contents"] = "contents.md"
