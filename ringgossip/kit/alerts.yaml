# Alert rules for Prometheus. Save this file next to prometheus.yml, and add to prometheus.yml:
#
#   rule_files: [ringgossip.rules.yaml]
#   scrape_configs:
#     - job_name: ringgossip
#       static_configs:
#         - targets: ["gpu-1:8790", "gpu-2:8790"]
#
# To be scraped, a peer needs `status: 0.0.0.0:8790` in node.yaml. Other machines then get /health and /metrics.
groups:
  - name: ringgossip
    rules:
      - alert: RinggossipDown
        expr: up{job="ringgossip"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No peer answers at {{ $labels.instance }}"
          description: "Start its peer, or run `ringgossip retire` if the machine was removed permanently."
      - alert: RinggossipCannotWork
        expr: ringgossip_healthy == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The peer at {{ $labels.instance }} cannot do its work"
          description: "`ringgossip status` there says in its first line why, and what to do."
      - alert: RinggossipDegraded
        expr: ringgossip_degraded == 1 and ringgossip_healthy == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The peer at {{ $labels.instance }} is degraded"
          description: "`ringgossip doctor` there names what is wrong, and what to do."
      - alert: RinggossipNotPublished
        expr: ringgossip_shared_files_skipped > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot publish {{ $value }} files of its shared folders"
          description: "`ringgossip status` there names each file, with the reason."
      - alert: RinggossipLagging
        expr: ringgossip_lag_seconds > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Data from or for {{ $labels.instance }} is {{ $value | humanizeDuration }} late"
          description: "`ringgossip status` there names the cause."
      - alert: RinggossipTooFewCopies
        expr: ringgossip_oldest_below_copies_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Something that {{ $labels.instance }} published has had too few copies for an hour"
          description: "`ringgossip explain ARTIFACT NODE` says why a node does not take it."
      - alert: RinggossipOlderVersionsLackCopies
        expr: ringgossip_older_versions_below_copies > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} older versions on {{ $labels.instance }}, such as earlier databases, lack a copy"
          description: "`ringgossip members` shows which nodes are offline or have a full disk."
      - alert: RinggossipNothingArrives
        expr: ringgossip_artifacts_missing > 0 and increase(ringgossip_received_bytes_total[30m]) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks {{ $value }} artifacts, and nothing arrives"
          description: "`ringgossip transfers` there shows what they wait for."
      - alert: RinggossipClusterSplit
        expr: max(ringgossip_members_alive) - min(ringgossip_members_alive) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Peers do not see the same cluster: some see {{ $value }} members fewer than others"
          description: "Compare `ringgossip members` on the peers with the most and the fewest members."
      - alert: RinggossipDiskNearlyFull
        expr: ringgossip_disk_free_bytes / ringgossip_disk_size_bytes < 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: "Free some space, or limit what is stored with `keep:` in node.yaml."
      - alert: RinggossipDamagedData
        expr: increase(ringgossip_damaged_copies_total[1h]) + increase(ringgossip_bad_chunks_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found damaged data, and discarded it"
          description: "Check the disk and the memory of the node that its log names."
      - alert: RinggossipCertificateEnds
        # A token lasts a week by default, so its nodes alert only on the last day.
        expr: >-
          (ringgossip_certificate_expiry_timestamp_seconds - time() < 14 * 86400 unless ringgossip_token_node == 1)
          or ringgossip_certificate_expiry_timestamp_seconds - time() < 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Run `ringgossip extend` for a token. Otherwise enroll the node again, and restart its peer."
