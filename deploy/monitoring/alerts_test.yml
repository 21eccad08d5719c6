# Run with `promtool test rules alerts_test.yml`. Alerts must fire when they should, and none on a healthy node.
rule_files:
  - alerts.yml
evaluation_interval: 10s

tests:
  - name: a healthy node causes no alert
    interval: 10s
    input_series:
      - {series: 'up{job="holdfast",instance="a"}', values: '1x400'}
      - {series: 'up{job="holdfast",instance="b"}', values: '1x400'}
      - {series: 'up{job="holdfast-signer",instance="s"}', values: '1x400'}
      - {series: 'holdfast_leading{instance="a"}', values: '1x400'}
      - {series: 'holdfast_leading{instance="b"}', values: '0x400'}
      - {series: 'holdfast_ready{instance="a"}', values: '1x400'}
      - {series: 'holdfast_ready{instance="b"}', values: '1x400'}
      - {series: 'holdfast_term{instance="a"}', values: '3x400'}
      - {series: 'holdfast_part_up{instance="a",part="signer"}', values: '1x400'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x400'}
      - {series: 'holdfast_signer_paused{job="holdfast-signer",instance="s"}', values: '0x400'}
      - {series: 'holdfast_signer_guard_sound{job="holdfast-signer",instance="s"}', values: '1x400'}
      - {series: 'holdfast_signer_up{instance="a",signer="s:9911"}', values: '1x400'}
      - {series: 'holdfast_commit_waiting_seconds{instance="a"}', values: '0.01x400'}
      - {series: 'holdfast_database_at_risk{instance="a"}', values: '0 1 1 0x400'}
      - {series: 'holdfast_certificate_remaining_seconds{instance="a"}', values: '20000000x400'}
      - {series: 'holdfast_signer_allowance_used_ratio{job="holdfast-signer",instance="s"}', values: '0.7x400'}
      - {series: 'holdfast_signer_fees_high{job="holdfast-signer",instance="s"}', values: '0x400'}
      - {series: 'holdfast_signer_chain_height{job="holdfast-signer",instance="s"}', values: '799 799 800x398'}
      - {series: 'holdfast_bitcoind_height{instance="a"}', values: '799 800x399'}
      - {series: 'holdfast_signer_deadline_blocks{job="holdfast-signer",instance="s",what="payment"}', values: '60x400'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="onchain-fee"}', values: '0x400'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="payment-covered"}', values: '0x400'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="term"}', values: '2x400'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="paused"}', values: '0x400'}
      - {series: 'holdfast_htlc_nearest_deadline_blocks{instance="a"}', values: '140x400'}
      - {series: 'holdfast_chain_lag_blocks{instance="a"}', values: '0 0 1 0x400'}
      - {series: 'holdfast_channels{instance="a"}', values: '10x400'}
      - {series: 'holdfast_usable_channels{instance="a"}', values: '9x400'}
      - {series: 'holdfast_reserve_low{instance="a"}', values: '0x400'}
      - {series: 'holdfast_database_behind{instance="a"}', values: '0x400'}
      - {series: 'holdfast_failed_sends{instance="a"}', values: '0x400'}
      - {series: 'holdfast_claims_underfunded{instance="a"}', values: '0x400'}
      - {series: 'holdfast_snapshot_age_seconds{instance="a"}', values: '0.01x400'}
      - {series: 'up{job="holdfast-front",instance="f"}', values: '1x400'}
      - {series: 'holdfast_fronts{instance="a"}', values: '2x400'}
      - {series: 'holdfast_fronts_lost_total{instance="a"}', values: '0x300 1x100'}
      - {series: 'holdfast_front_ready{instance="f"}', values: '1x400'}
      - {series: 'holdfast_front_turned_away_total{instance="f"}', values: '0x200 50x200'}
      - {series: 'holdfast_front_certificate_remaining_seconds{instance="f"}', values: '20000000x400'}
      - {series: 'up{job="holdfast-gateway",instance="g"}', values: '1x400'}
      - {series: 'holdfast_gateway_ready{instance="g"}', values: '1x400'}
      - {series: 'holdfast_gateway_webhook_delay_seconds{instance="g",webhook="shop"}', values: '0x350 0+10x50'}
      - {series: 'holdfast_gateway_certificate_remaining_seconds{instance="g"}', values: '20000000x400'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 1h, exp_samples: []}

  - name: a database on one copy
    interval: 10s
    input_series:
      - {series: 'holdfast_database_at_risk{instance="a"}', values: '1x40'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="HoldfastDatabaseAtRisk",alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{}', value: 1}]

  - name: a risk that lasts
    interval: 1m
    input_series:
      - {series: 'holdfast_doctor_findings{instance="a",check="postgres-archive",severity="risk"}', values: '1x40'}
      - {series: 'holdfast_doctor_findings{instance="a",check="clock",severity="risk"}', values: '1x5 stale'}
      - {series: 'holdfast_doctor_findings{instance="a",check="watchtower",severity="note"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (check) (ALERTS{alertname="HoldfastAtRisk",alertstate="firing"})
        eval_time: 31m
        exp_samples: [{labels: '{check="postgres-archive"}', value: 1}]

  - name: disks that fill up
    interval: 1m
    input_series:
      - {series: 'holdfast_signer_disk_free_bytes{job="holdfast-signer",instance="full"}', values: '1000x20'}
      - {series: 'holdfast_signer_disk_free_bytes{job="holdfast-signer",instance="filling"}', values: '4000000000-9000000x20'}
      - {series: 'holdfast_signer_disk_free_bytes{job="holdfast-signer",instance="small"}', values: '900000000x20'}
      - {series: 'node_filesystem_avail_bytes{job="holdfast-disks",instance="db"}', values: '1000000000x20'}
      - {series: 'node_filesystem_size_bytes{job="holdfast-disks",instance="db"}', values: '90000000000x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="HoldfastDiskFull",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{instance="full"}', value: 1}
          - {labels: '{instance="filling"}', value: 1}
          - {labels: '{instance="db"}', value: 1}

  - name: nobody leads
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x6 _x60'}
      - {series: 'holdfast_leading{instance="b"}', values: '0x66'}
    alert_rule_test:
      - {alertname: HoldfastNobodyLeads, eval_time: 1m, exp_alerts: []}
      - alertname: HoldfastNobodyLeads
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: No replica leads
              description: Payments pause, and those in flight have deadlines.
              runbook: docs/how-to/alerts.md#no-replica-leads

  - name: a takeover is too short for the alert that nobody leads
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x6 _x60'}
      - {series: 'holdfast_leading{instance="b"}', values: '0x7 1x60'}
    alert_rule_test:
      - {alertname: HoldfastNobodyLeads, eval_time: 9m, exp_alerts: []}

  - name: one part is unavailable for the leader, and another for a standby
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x60'}
      - {series: 'holdfast_leading{instance="b"}', values: '0x60'}
      - {series: 'holdfast_part_up{instance="a",part="postgres"}', values: '0x60'}
      - {series: 'holdfast_part_up{instance="b",part="signer"}', values: '0x60'}
    alert_rule_test:
      - alertname: HoldfastPartAway
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page, instance: a, part: postgres}
            exp_annotations:
              summary: The leader cannot reach postgres
              description: Payments pause, and those in flight have deadlines.
              runbook: docs/how-to/monitor.md#when-something-is-unavailable

  - name: commits, refusals, deadlines, lag
    interval: 10s
    input_series:
      - {series: 'holdfast_commit_waiting_seconds{instance="a"}', values: '0+10x60'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="revoke-signed"}', values: '0x10 1x50'}
      - {series: 'holdfast_htlc_nearest_deadline_blocks{instance="a"}', values: '40-1x40'}
      - {series: 'holdfast_chain_lag_blocks{instance="a"}', values: '5x60'}
      - {series: 'holdfast_signer_newest_term{job="holdfast-signer",instance="s"}', values: '1+1x60'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",severity="page"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="HoldfastNobodyLeads"}', value: 1}
          - {labels: '{alertname="HoldfastCommitStuck"}', value: 1}
          - {labels: '{alertname="HoldfastRefusals"}', value: 1}
          - {labels: '{alertname="HoldfastDeadlineNear"}', value: 1}
          - {labels: '{alertname="HoldfastChainLag"}', value: 1}
          - {labels: '{alertname="HoldfastTakeovers"}', value: 1}

  - name: a refusal before the first scrape of its series, and one long ago
    interval: 10s
    input_series:
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="onchain-fee"}', values: '_x100 1x140'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="close-destination"}', values: '2x240'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="identity"}', values: '_x100 1x140'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="quorum"}', values: '_x100 1x140'}
    promql_expr_test:
      - expr: count by (alertname, rule) (ALERTS{alertname=~"HoldfastRefusals|HoldfastForeignCalls|HoldfastOrderNotApproved"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="HoldfastRefusals",rule="onchain-fee"}', value: 1}
          - {labels: '{alertname="HoldfastForeignCalls"}', value: 1}
          - {labels: '{alertname="HoldfastOrderNotApproved"}', value: 1}
      - expr: count by (alertname, rule) (ALERTS{alertname=~"HoldfastRefusals|HoldfastForeignCalls|HoldfastOrderNotApproved"})
        eval_time: 35m
        exp_samples: []

  - name: a payment beyond the allowance, a breach that nobody punishes, an unclaimed payment, and hidden blocks
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x500'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x500'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="payment-covered"}', values: '0x450 1x50'}
      - {series: 'holdfast_signer_allowance_used_ratio{job="holdfast-signer",instance="s"}', values: '0.9x500'}
      - {series: 'holdfast_signer_fees_high{job="holdfast-signer",instance="s"}', values: '1x500'}
      - {series: 'holdfast_signer_limit_used_ratio{job="holdfast-signer",instance="s",limit="forwards"}', values: '0.9x500'}
      - {series: 'holdfast_signer_limit_used_ratio{job="holdfast-signer",instance="s",limit="orders-by:shop"}', values: '0.82x500'}
      - {series: 'holdfast_signer_limit_used_ratio{job="holdfast-signer",instance="s",limit="new-channels"}', values: '0.8x500'}
      - {series: 'holdfast_signer_deadline_blocks{job="holdfast-signer",instance="s",what="breach"}', values: '140x500'}
      - {series: 'holdfast_signer_deadline_blocks{job="holdfast-signer",instance="s",what="payment"}', values: '23x500'}
      - {series: 'holdfast_signer_chain_height{job="holdfast-signer",instance="s"}', values: '800x500'}
      - {series: 'holdfast_bitcoind_height{instance="a"}', values: '804x500'}
    promql_expr_test:
      - expr: count by (alertname, rule) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="HoldfastPaymentRefused",rule="payment-covered"}', value: 1}
          - {labels: '{alertname="HoldfastAllowanceLow"}', value: 1}
          - {labels: '{alertname="HoldfastBoundFull"}', value: 1}
          - {labels: '{alertname="HoldfastLimitNearlyUsed"}', value: 1}
          - {labels: '{alertname="HoldfastFeesHigh"}', value: 1}
          - {labels: '{alertname="HoldfastBreach"}', value: 1}
          - {labels: '{alertname="HoldfastPaymentUnclaimed"}', value: 1}
          - {labels: '{alertname="HoldfastSignersLag"}', value: 1}
    alert_rule_test:
      - alertname: HoldfastAllowanceLow
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: 90% of the daily allowance is used
              description: >-
                Payments without an operator's order fail when it is used up. Is that what your programs usually pay in a day? If so,
                raise it. If not, a replica may be hijacked.
              runbook: docs/how-to/limits.md#the-daily-allowance

  - name: no replica is ready, one of two signers is down, and a certificate expires in a day
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x120'}
      - {series: 'holdfast_ready{instance="a"}', values: '0x120'}
      - {series: 'holdfast_ready{instance="b"}', values: '0x120'}
      - {series: 'up{job="holdfast-signer",instance="s"}', values: '1x120'}
      - {series: 'up{job="holdfast-signer",instance="t"}', values: '0x120'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x120'}
      - {series: 'holdfast_signer_certificate_remaining_seconds{job="holdfast-signer",instance="s"}', values: '86400-10x120'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="HoldfastNoStandby"}', value: 1}
          - {labels: '{alertname="HoldfastSignerDown",instance="t"}', value: 1}
          - {labels: '{alertname="HoldfastCertificateExpires",instance="s"}', value: 1}
          - {labels: '{alertname="HoldfastCertificateExpiresSoon",instance="s"}', value: 1}

  - name: the leader cannot reach one of two signers, and a standby cannot reach the other
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x60'}
      - {series: 'holdfast_leading{instance="b"}', values: '0x60'}
      - {series: 'holdfast_signer_up{instance="a",signer="s:9911"}', values: '1x60'}
      - {series: 'holdfast_signer_up{instance="a",signer="t:9911"}', values: '1x10 0x50'}
      - {series: 'holdfast_signer_up{instance="b",signer="s:9911"}', values: '0x60'}
      - {series: 'holdfast_signer_up{instance="b",signer="t:9911"}', values: '1x60'}
    alert_rule_test:
      - {alertname: HoldfastSignerAway, eval_time: 6m, exp_alerts: []}
      - alertname: HoldfastSignerAway
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, signer: "t:9911"}
            exp_annotations:
              summary: The leader cannot reach the signer t:9911
              description: Payments continue if another signer answers. If this one is lost, replace it before the next one fails.

  - name: signing is paused for a minute, and later for long
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x120'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x120'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="t"}', values: '1x120'}
      - {series: 'holdfast_signer_paused{job="holdfast-signer",instance="s"}', values: '0x10 1x6 0x20 1x80'}
      - {series: 'holdfast_signer_paused{job="holdfast-signer",instance="t"}', values: '0x10 1x6 0x20 1x80'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="paused"}', values: '0x10 1+1x110'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="HoldfastSigningPaused"}', value: 1}

  - name: the guard has lost records, and refuses by name
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x60'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x60'}
      - {series: 'holdfast_signer_guard_sound{job="holdfast-signer",instance="s"}', values: '1x30 0x30'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast-signer",instance="s",rule="guard-behind"}', values: '0x30 1+1x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="HoldfastGuardBehind",instance="s"}', value: 1}

  - name: the guard's records near their limit
    interval: 1m
    input_series:
      - {series: 'holdfast_signer_records_used_percent{job="holdfast-signer",instance="s"}', values: '61x20'}
      - {series: 'holdfast_signer_records_used_percent{job="holdfast-signer",instance="roomy"}', values: '60x20'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing",alertname="HoldfastGuardFillsUp"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="HoldfastGuardFillsUp",instance="s"}', value: 1}

  - name: a flood of the journal
    interval: 1m
    input_series:
      - {series: 'holdfast_signer_journal_bytes_total{job="holdfast-signer",instance="s"}', values: '0+60000000x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="HoldfastJournalGrowsFast"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="HoldfastJournalGrowsFast",alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{}', value: 1}

  - name: no signer at all
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x60'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x6 _x54'}
      - {series: 'up{job="holdfast-signer",instance="s"}', values: '1x6 0x54'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="HoldfastNoSigner"}', value: 1}
          - {labels: '{alertname="HoldfastSignerDown"}', value: 1}

  - name: many slow commits of a busy node, and a single one of an idle node
    interval: 10s
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x200'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x200'}
      - {series: 'holdfast_commit_seconds_bucket{instance="a",le="0.1"}', values: '0+90x200'}
      - {series: 'holdfast_commit_seconds_bucket{instance="a",le="1"}', values: '0+100x200'}
      - {series: 'holdfast_commit_seconds_bucket{instance="a",le="+Inf"}', values: '0+100x200'}
      - {series: 'holdfast_commit_seconds_count{instance="a"}', values: '0+100x200'}
      - {series: 'holdfast_commit_seconds_bucket{instance="b",le="0.1"}', values: '0x60 0x140'}
      - {series: 'holdfast_commit_seconds_bucket{instance="b",le="1"}', values: '0x60 1x140'}
      - {series: 'holdfast_commit_seconds_bucket{instance="b",le="+Inf"}', values: '0x60 1x140'}
      - {series: 'holdfast_commit_seconds_count{instance="b"}', values: '0x60 1x140'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS)
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="HoldfastCommitsSlow",instance="a"}', value: 1}

  - name: one of two bitcoinds is lost, then the other, while an HTLC is in flight
    interval: 1m
    input_series:
      - {series: 'holdfast_leading{instance="a"}', values: '1x20'}
      - {series: 'holdfast_bitcoind_up{instance="a",bitcoind="x:8332"}', values: '1 0x19'}
      - {series: 'holdfast_bitcoind_up{instance="a",bitcoind="y:8332"}', values: '1 0 1x10 0x7'}
      - {series: 'holdfast_part_up{instance="a",part="bitcoind"}', values: '1x12 0x7'}
      - {series: 'holdfast_htlc_nearest_deadline_blocks{instance="a"}', values: '90x20'}
    alert_rule_test:
      - {alertname: HoldfastPartAway, eval_time: 10m, exp_alerts: []}
      - alertname: HoldfastBitcoindDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, bitcoind: "x:8332"}
            exp_annotations:
              summary: The bitcoind x:8332 is down, behind or lying
              description: The status page of a says why. Repair it before the next one fails.
      - alertname: HoldfastPartAway
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: page, instance: a, part: bitcoind}
            exp_annotations:
              summary: The leader cannot reach bitcoind
              description: >-
                Lightning payments continue, but the node cannot claim them on chain, and those in flight have deadlines.
                The first HTLC expires in 90 blocks.
              runbook: docs/how-to/monitor.md#when-something-is-unavailable

  - name: no block for two hours, and a replica that started later
    interval: 1m
    input_series:
      - {series: 'holdfast_bitcoind_height{instance="a"}', values: '800x250'}
      - {series: 'holdfast_bitcoind_height{instance="b"}', values: '_x150 800x100'}
      - {series: 'holdfast_leading{instance="a"}', values: '1x250'}
      - {series: 'holdfast_leading{instance="b"}', values: '1x250'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="HoldfastChainSilent"})
        eval_time: 200m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: an old copy of the database, and a withdrawal that lost its coin
    interval: 1m
    input_series:
      - {series: 'holdfast_database_behind{instance="a"}', values: '0 1 1'}
      - {series: 'holdfast_failed_sends{instance="a"}', values: '0 1 1'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~".*(DatabaseBehind|SendFailed)",alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="HoldfastDatabaseBehind"}', value: 1}
          - {labels: '{alertname="HoldfastSendFailed"}', value: 1}

  - name: a reserve below its target, one below the market, and claims without coins
    interval: 1m
    input_series:
      - {series: 'holdfast_reserve_low{instance="low"}', values: '1x40'}
      - {series: 'holdfast_reserve_low{instance="spike"}', values: '1x40'}
      - {series: 'holdfast_claims_underfunded{instance="low"}', values: '2x40'}
      - {series: 'holdfast_claims_underfunded{instance="spike"}', values: '0x30 9x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~".*(Reserve|Claims).*",alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HoldfastReserveLow",instance="low"}', value: 1}
          - {labels: '{alertname="HoldfastReserveLow",instance="spike"}', value: 1}
          - {labels: '{alertname="HoldfastClaimsUnderfunded",instance="low"}', value: 1}

  - name: fronts that are down, not ready, lost, full or about to expire
    interval: 1m
    input_series:
      - {series: 'holdfast_fronts{instance="a"}', values: '2x30 0x10'}
      - {series: 'holdfast_fronts_lost_total{instance="a"}', values: '0+1x40'}
      - {series: 'up{job="holdfast-front",instance="dead"}', values: '1x30 0x10'}
      - {series: 'holdfast_front_ready{instance="cut"}', values: '1x30 0x10'}
      - {series: 'holdfast_front_ready{instance="restarting"}', values: '1x38 0x2'}
      - {series: 'holdfast_front_turned_away_total{instance="full"}', values: '0+5x40'}
      - {series: 'holdfast_front_certificate_remaining_seconds{instance="old"}', values: '174000-60x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~".*(Front|Certificate).*",alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HoldfastNoFront",instance="a"}', value: 1}
          - {labels: '{alertname="HoldfastFrontsLost"}', value: 1}
          - {labels: '{alertname="HoldfastFrontDown",instance="dead"}', value: 1}
          - {labels: '{alertname="HoldfastFrontDown",instance="cut"}', value: 1}
          - {labels: '{alertname="HoldfastFrontTurnsPeersAway",instance="full"}', value: 1}
          - {labels: '{alertname="HoldfastCertificateExpires",instance="old"}', value: 1}
          - {labels: '{alertname="HoldfastCertificateExpiresSoon",instance="old"}', value: 1}

  - name: an export that has stopped or never worked, but not one that has failed twice
    interval: 5m
    input_series:
      - {series: 'up{job="holdfast-export",instance="never"}', values: '0x6'}
      - {series: 'up{job="holdfast-export",instance="stopped"}', values: '1x6'}
      - {series: 'holdfast_export_timestamp_seconds{job="holdfast-export",instance="stopped"}', values: '0x6'}
      - {series: 'holdfast_export_timestamp_seconds{job="holdfast",instance="stopped"}', values: '0+300x6'}
      - {series: 'up{job="holdfast-export",instance="twice"}', values: '1x6'}
      - {series: 'holdfast_export_timestamp_seconds{job="holdfast-export",instance="twice"}', values: '0+300x4 1200x1'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="HoldfastExportStale",alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{instance="never"}', value: 1}
          - {labels: '{instance="stopped"}', value: 1}

  - name: a quarantine and a full channel, but not a short burst
    interval: 1m
    input_series:
      - {series: 'holdfast_quarantined{instance="a",name="strangers"}', values: '_x19 1x1'}
      - {series: 'holdfast_htlc_slots_used{instance="a",direction="inbound"}', values: '0.8x20'}
      - {series: 'holdfast_htlc_slots_used{instance="a",direction="outbound"}', values: '0x15 1x4'}
    promql_expr_test:
      - expr: count by (alertname, name, direction) (ALERTS{alertname=~".*(Quarantine|Slots).*",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastQuarantine",name="strangers"}', value: 1}
          - {labels: '{alertname="HoldfastChannelSlotsFull",direction="inbound"}', value: 1}

  - name: inbound liquidity that stays used up fires one alert, and a short peak none
    interval: 1m
    input_series:
      - {series: 'holdfast_doctor_findings{instance="a",check="inbound-liquidity",severity="risk"}', values: '1x4 stale _x9 1x40'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{check!="",alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{check!="",alertstate="firing"})
        eval_time: 50m
        exp_samples: [{labels: '{alertname="HoldfastInboundLiquidityLow"}', value: 1}]

  - name: channels and a wallet that run dry fire one alert each
    interval: 1m
    input_series:
      - {series: 'holdfast_doctor_findings{instance="a",check="outbound-liquidity",severity="risk"}', values: '1x45'}
      - {series: 'holdfast_doctor_findings{instance="a",check="wallet-low",severity="risk"}', values: '1x45'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{check!="",alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HoldfastOutboundLiquidityLow"}', value: 1}
          - {labels: '{alertname="HoldfastWalletLow"}', value: 1}

  - name: replicas that keep differing through a takeover fire one alert, and a rolling change or an accepted risk none
    interval: 1m
    input_series:
      - {series: 'holdfast_doctor_findings{instance="a",check="replica-differs",severity="risk"}', values: '1x19 stale'}
      - {series: 'holdfast_doctor_findings{instance="b",check="replica-differs",severity="risk"}', values: '_x20 1x15'}
      - {series: 'holdfast_doctor_findings{instance="b",check="front-differs",severity="risk"}', values: '_x20 1x15'}
      - {series: 'holdfast_doctor_findings{instance="b",check="gateway-differs",severity="note"}', values: '1x35'}
      - {series: 'holdfast_doctor_findings{instance="b",check="replica-twin",severity="risk"}', values: '1x35'}
    promql_expr_test:
      - expr: count by (alertname, check) (ALERTS{check!="",alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="HoldfastSettingsDiffer",check="replica-differs"}', value: 1}
          - {labels: '{alertname="HoldfastAtRisk",check="replica-twin"}', value: 1}
