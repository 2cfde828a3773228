# Prometheus alerting rules for the metrics served by the nodes or by `cluster metrics --listen`.
# The rules assume that the scrape job is named "interbank".
groups:
  - name: interbank
    rules:
      - alert: InterbankNoLeader
        expr: max by (cluster, node) (interbank_node_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }} has no leader, because none of its replicas holds the lease. Check that its database is reachable."}
      - alert: InterbankNoReadyReplica
        expr: max by (cluster, node) (interbank_node_ready) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "No replica of {{ $labels.node }} is ready to serve. Request /readyz at its monitoring address to see the reason."}
      - alert: InterbankProcessDown
        expr: up{job="interbank"} == 0 or interbank_supervisor_responding == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The process at {{ $labels.instance }} does not respond. Run `cluster status` to check whether it is running."}
      - alert: InterbankLeaseFlapping
        expr: sum by (cluster, node) (increase(interbank_node_leases_taken_total[10m])) > 4
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} has changed its leader more than 4 times in 10 minutes. Check its database, or increase lease_duration in cluster.yaml."}
      - alert: InterbankBankDisconnected
        expr: max by (cluster, bank) (interbank_gateway_bank_connected) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The gateway is not connected to {{ $labels.bank }}, so it rejects payments to and from that bank."}
      - alert: InterbankInDoubtTooLong
        expr: interbank_bank_in_doubt_seconds > 60
        labels: {severity: critical}
        annotations: {summary: "A transaction has been in doubt at {{ $labels.node }} for more than a minute, so its money is still on hold. Run `cluster indoubt ls`."}
      - alert: InterbankClockWrong
        expr: interbank_node_clock_error_seconds != 0
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "The clock of {{ $labels.node }} ({{ $labels.instance }}) is wrong. Correct the time on that host."}
      - alert: InterbankBankClockWrong
        expr: interbank_gateway_bank_clock_error_seconds != 0
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "The clock of {{ $labels.bank }} is wrong, so the gateway rejects payments to and from that bank. Correct the time on the bank's host."}
      - alert: InterbankBalanceCheckFailed
        expr: interbank_money_conserved == 0
        labels: {severity: critical}
        annotations: {summary: "The banks' ledgers do not balance. Run `cluster audit` to find the discrepancy."}
      - alert: InterbankBalanceCheckOverdue
        expr: interbank_money_conserved_age_seconds > 600
        labels: {severity: warning}
        annotations: {summary: "The gateway has been unable to check whether the ledgers balance for more than 10 minutes. Run `cluster audit`."}
      - alert: InterbankOwnLedgerStopped
        expr: interbank_own_ledger_stopped == 1
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }} is declining payments until its own ledger has been reconciled. Run `cluster reconcile {{ $labels.node }}`."}
      - alert: InterbankOwnLedgerFailing
        expr: interbank_own_ledger_failing == 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "Calls from {{ $labels.node }} to its own ledger are failing. Run `cluster status` to see the error."}
      - alert: InterbankOwnLedgerBehind
        expr: interbank_own_ledger_outbox_seconds > 60
        labels: {severity: critical}
        annotations: {summary: "A transfer has been waiting for more than a minute for an answer from the ledger that {{ $labels.node }} keeps."}
      - alert: InterbankOwnLedgerUnapplied
        expr: delta(max by (cluster, node) (interbank_own_ledger_unapplied_total)[1h:1m]) > 0
        labels: {severity: warning}
        annotations: {summary: "A customer's account at {{ $labels.node }} refused a transfer, so the amount was posted to the unapplied account instead. Run `cluster reconcile {{ $labels.node }}` to see which customer is affected."}
      - alert: InterbankNetDebitCapNearlyUsed
        expr: interbank_net_debit_cap_used_minor >= 0.8 * interbank_net_debit_cap_minor
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.bank }} has used at least 80% of its net debit cap. Settle the bank's debts, or raise the cap."}
      - alert: InterbankCertificateExpiring
        expr: interbank_node_certificate_expiry_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations: {summary: "The certificate of {{ $labels.node }} expires within 30 days. Run `cluster certs renew`."}
      - alert: InterbankClientCertificateExpiring
        expr: max by (cluster, identity) (interbank_client_certificate_expiry_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations: {summary: "The client certificate of {{ $labels.identity }} expires within 30 days. Renew it, and deliver the new certificate to that client."}
      - alert: InterbankAuthorityExpiring
        expr: min by (cluster) (interbank_authority_expiry_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations: {summary: "The certificate of the cluster's certificate authority expires within 30 days. Run `cluster certs rotate --ca`."}
      - alert: InterbankProxyCertificateExpiring
        expr: envoy_server_days_until_first_cert_expiring{job="interbank"} < 30
        labels: {severity: warning}
        annotations: {summary: "Envoy's certificate expires within 30 days. Run `cluster export envoy`."}
      - alert: InterbankDiskFillingUp
        expr: interbank_disk_free_bytes < 0.15 * interbank_disk_size_bytes
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A disk used by {{ $labels.node }} is more than 85% full. Enlarge the disk, or move archived logs to other storage."}
      - alert: InterbankBackupOverdue
        expr: time() - max by (cluster) (interbank_last_backup_seconds) > 2 * 86400
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "No backup has been taken for more than two days. Run `cluster backup`."}
      - alert: InterbankCommitLogBehind
        expr: interbank_commit_log_lag_seconds > 60
        labels: {severity: critical}
        annotations: {summary: "The commit log at {{ $labels.instance }} is more than a minute behind the database, so recovering the gateway from it would lose the latest changes. Run `cluster status` to see the cause."}
      - alert: InterbankNeedsAttention
        expr: interbank_warnings > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.node }} is reporting a problem that needs an operator's attention. Run `cluster status` to see the warning."}
