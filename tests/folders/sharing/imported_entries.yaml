# The entries for games that `config import --folders` of each release wrote, for a service in `work/`.
0.8.0:
  share:
    - {"kind": "games", "folder": "work/data/games", "match": "*.db", "exclude": ["/synced", "/fetched", "/cluster_sync", "/s3_downloads", "*_synced.db"]}
    - {"kind": "games", "folder": "work/data/selfplay", "match": "*.db"}
    - {"kind": "games", "folder": "work/data/selfplay", "match": "*.jsonl"}
  deliver:
    - {"kind": "games", "folder": "work/data/games/synced", "match": "*.db"}
    - {"kind": "games", "folder": "work/data/selfplay", "match": "*.jsonl", "by_node": false}
0.9.0:
  share:
    - {"kind": "games", "folder": "work/data/games", "match": "*.db", "dedupe": true, "exclude": ["synced", "synced_*", "*_synced", "*_synced.db", "/owc_imports", "quarantine", "corrupted", "/fetched", "/pulled", "/cluster_sync", "/daemon_sync", "/s3_downloads", "unified_elo.db", "elo_*.db"]}
    - {"kind": "games", "folder": "work/data/selfplay", "match": "*/*.db", "dedupe": true, "exclude": ["synced", "synced_*", "*_synced", "*_synced.db", "/owc_imports", "quarantine", "corrupted"]}
    - {"kind": "games", "folder": "work/data/selfplay", "match": "*.jsonl", "dedupe": true, "exclude": ["synced", "synced_*", "*_synced", "*_synced.db", "/owc_imports", "quarantine", "corrupted", "/cluster_jsonl"]}
    - {"kind": "games", "folder": "work/data", "match": "selfplay/*.db", "dedupe": true, "exclude": ["*_synced.db", "/selfplay/*/*", "/[!s]*"]}
  deliver:
    - {"kind": "games", "folder": "work/data/games/synced", "match": "*.db", "dedupe": true, "replace": true}
    - {"kind": "games", "folder": "work/data/selfplay", "match": "*.jsonl", "by_node": false, "dedupe": true, "replace": true}
