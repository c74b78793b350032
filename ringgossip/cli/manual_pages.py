"""The pages of the manual. A page has one name: that of its file, its title and its topic in `help`."""

# Part -> name -> what the page has. Give no page a command's name: it would hide that command's options from
# `ringgossip help COMMAND`.
PARTS = {
    "Guides": {
        "start-a-cluster": "install it, and connect two machines",
        "try-it-on-one-machine": "let folders stand in for machines",
        "name-your-own-folders": "reinforcement learning: weights out, and rollouts back",
        "change-settings": "write a node.yaml, and restart a peer",
        "add-a-second-trainer": "let another machine publish checkpoints",
        "replace-rsync": "the flags for your loop, and what differs",
        "migrate-from-the-sync-daemon": "RingRift's hosts file, API and variables",
        "avoid-duplicate-files": "keep the folders that rsync has filled",
        "mirror-checkpoints": "what readers see, and how to correct a wrong guess",
        "commit-each-save": "give readers exactly what your program has saved",
        "train-on-several-machines": "resume a job after one of them is lost",
        "share-and-deliver-folders": "choose the files, and run a command for each",
        "share-live-databases": "follow databases and logs, and collect all games in one file",
        "run-unchanged-programs": "KataGo, TensorBoard, or a Trainer that fails over",
        "example-programs": "PyTorch, Lightning, Hugging Face, Ray and self-play",
        "roll-back-and-free-space": "undo a bad model, and expire old data",
        "outgrow-one-disk": "let trainers share the old games",
        "monitor-and-run-as-a-service": "health, metrics, systemd and containers",
        "use-rented-machines": "tokens, spot instances and Slurm jobs",
        "use-network-volumes": "state their size, and follow databases there",
        "add-and-remove-machines": "enroll, drain, retire and revoke",
        "back-up-keys-and-recover": "replace the first machine, or start over",
        "back-up-to-a-bucket": "use S3 or a NAS, and give all machines back",
        "connect-through-firewalls": "NAT, VPNs, HTTPS and ssh",
        "upgrade": "install a new release",
        "simulate-faults": "run and write stories",
        "run-experiments": "compare settings in the simulator, and add your own code",
    },
    "Reference": {
        "guarantees": "what you can rely on, and what ringgossip cannot know",
        "glossary": "the terms, and which version of a file you get",
        "commands": "flags, exit codes and what --json prints",
        "configuration": "every key of node.yaml, such as bandwidth limits; variables; reloading",
        "problem-codes": "warnings, log lines and the answers of explain",
        "python-api": "the client and the embedded peer",
        "file-kinds-and-metadata": "what is checked, and how to add a kind",
        "folder-rules": "when a file is published and delivered",
        "your-own-files": "files in the way of a delivery, leftovers, and what dedupe leaves out",
        "mirror-rules": "how saves are inferred, sent and replaced",
        "queues": "outboxes and inboxes: when a file is sent, and when it is deleted",
        "sqlite": "locks, tight disks and deleted games",
        "many-files": "how changes are found, and the limits",
        "placement-and-priorities": "roles, copies, and traffic between regions",
        "expiry-eviction-and-drain": "what is deleted, and when",
        "version-history": "what you can bring back, and for how long",
        "disk-space": "how much you need, and what takes it",
        "data-folder-and-bucket": "what is stored there",
        "security": "rights, secrets, quotas and the threat model",
        "stories": "the simulator's keys, faults, promises and measures",
        "changelog": "what each release brings, and the steps of an upgrade",
    },
    "Internals": {
        "design": "protocol, wire and data formats, limits of scale",
        "checkpoints": "how saves are signed, and what reads them",
        "replaced-machines": "how all trainers come to the same games",
        "simulator": "its models, and how they are validated",
        "measurements": "speed and cost, with command and hardware",
        "what-is-tested": "what runs end to end, and what does not",
        "contents": "this list",
    },
}
# name -> path below docs/
PAGES = {name: f"{part.lower()}/{name}.md" for part, names in PARTS.items() for name in names}
PAGES["changelog"] = "../CHANGELOG.md"
PAGES["contents"] = "contents.md"
# The manual of 0.12.0 shows these topics.
RENAMED = {"upgrade-or-downgrade": "upgrade", "releases": "changelog", "duplicate-rules": "your-own-files"}
