# Prometheus alert rules for the metrics that the nodes or `cluster metrics --listen` serve.
# The rules assume that the scrape job is named "interbank".
groups:
  - name: interbank
    rules:
      - alert: InterbankNoLeader
        expr: max by (cluster, node) (interbank_node_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "No replica of {{ $labels.node }} holds the lease, so the node has no leader. Check its database."}
      - alert: InterbankNoReadyReplica
        expr: max by (cluster, node) (interbank_node_ready) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "No replica of {{ $labels.node }} is ready. Request /readyz at its monitoring address to see why."}
      - alert: InterbankProcessDown
        expr: up{job="interbank"} == 0 or interbank_supervisor_responding == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} does not respond."}
      - alert: InterbankLeaseFlapping
        expr: sum by (cluster, node) (increase(interbank_node_leases_taken_total[10m])) > 4
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} keeps failing over. Check its database, or raise lease_duration."}
      - alert: InterbankBankDisconnected
        expr: max by (cluster, bank) (interbank_gateway_bank_connected) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The gateway is not connected to {{ $labels.bank }}, and rejects its payments."}
      - alert: InterbankInDoubtTooLong
        expr: interbank_bank_in_doubt_seconds > 60
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }} holds money for an undecided payment. Run `cluster indoubt ls`."}
      - alert: InterbankClockWrong
        expr: interbank_node_clock_error_seconds != 0
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "The clock of {{ $labels.node }} ({{ $labels.instance }}) is wrong. Correct the clock of that host."}
      - alert: InterbankBankClockWrong
        expr: interbank_gateway_bank_clock_error_seconds != 0
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "The clock of {{ $labels.bank }} is wrong, so the gateway rejects its payments."}
      - alert: InterbankBalanceCheckFailed
        expr: interbank_money_conserved == 0
        labels: {severity: critical}
        annotations: {summary: "The ledgers do not balance. Run `cluster audit`."}
      - alert: InterbankBalanceCheckOverdue
        expr: interbank_money_conserved_age_seconds > 600
        labels: {severity: warning}
        annotations: {summary: "The gateway cannot check whether the ledgers balance. Run `cluster audit`."}
      - alert: InterbankOwnLedgerStopped
        expr: interbank_own_ledger_stopped == 1
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }} declines payments until it is reconciled with its own ledger. Run `cluster reconcile`."}
      - alert: InterbankOwnLedgerFailing
        expr: interbank_own_ledger_failing == 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }} cannot use its own ledger. `cluster status` shows the error."}
      - alert: InterbankOwnLedgerBehind
        expr: interbank_own_ledger_outbox_seconds > 60
        labels: {severity: critical}
        annotations: {summary: "The ledger of {{ $labels.node }} has not answered a transfer for a minute."}
      - alert: InterbankOwnLedgerUnapplied
        expr: delta(max by (cluster, node) (interbank_own_ledger_unapplied_total)[1h:1m]) > 0
        labels: {severity: warning}
        annotations: {summary: "An account at {{ $labels.node }} has rejected a transfer. Run `cluster reconcile` to identify it."}
      - alert: InterbankNetDebitCapNearlyUsed
        expr: interbank_net_debit_cap_used_minor >= 0.8 * interbank_net_debit_cap_minor
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.bank }} has used 80 % of its net debit cap. Settle its debt, or raise the cap."}
      - alert: InterbankCertificateExpiring
        expr: interbank_node_certificate_expiry_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations: {summary: "The certificate of {{ $labels.node }} expires within 30 days. Run `cluster certs renew`."}
      - alert: InterbankClientCertificateExpiring
        expr: max by (cluster, identity) (interbank_client_certificate_expiry_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations: {summary: "The certificate of {{ $labels.identity }} expires within 30 days. Renew it, and deliver the new certificate to that client."}
      - alert: InterbankAuthorityExpiring
        expr: min by (cluster) (interbank_authority_expiry_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations: {summary: "The certificate authority expires within 30 days. Run `cluster certs rotate --ca`."}
      - alert: InterbankProxyCertificateExpiring
        expr: envoy_server_days_until_first_cert_expiring{job="interbank"} < 30
        labels: {severity: warning}
        annotations: {summary: "Envoy's certificate expires within 30 days. Run `cluster export envoy`."}
      - alert: InterbankDiskFillingUp
        expr: interbank_disk_free_bytes < 0.15 * interbank_disk_size_bytes
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A disk of {{ $labels.node }} is 85 % full. Enlarge the disk, or move the log archives to another disk."}
      - alert: InterbankBackupOverdue
        expr: time() - max by (cluster) (interbank_last_backup_seconds) > 2 * 86400
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "No backup has been taken for two days. Run `cluster backup`."}
      - alert: InterbankCommitLogBehind
        expr: interbank_commit_log_lag_seconds > 60
        labels: {severity: critical}
        annotations: {summary: "The commit log at {{ $labels.instance }} is behind, so a recovery would not be exact. Run `cluster status` to see why."}
      - alert: InterbankNeedsAttention
        expr: interbank_warnings > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} reports a problem. Run `cluster status` to see it."}
