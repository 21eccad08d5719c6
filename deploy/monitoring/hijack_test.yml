# Run with `promtool test rules hijack_test.yml`. A hijacked replica must not silence the alerts about it. These tests span
# hours, so they evaluate the rules less often than those of alerts_test.yml.
rule_files:
  - alerts.yml
evaluation_interval: 5m

tests:
  - name: the leader shows one block every 110 minutes, and reports the same height for its bitcoind
    interval: 1m
    input_series:
      - {series: 'holdfast_signer_chain_height{job="holdfast-signer",instance="s"}', values: '800x109 801x109 802x109'}
      - {series: 'holdfast_bitcoind_height{job="holdfast",instance="a"}', values: '800x109 801x109 802x109'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="HoldfastSignersBlind",alertstate="firing"})
        eval_time: 195m
        exp_samples:
          - {labels: '{alertname="HoldfastSignersBlind"}', value: 1}

  - name: the leader shows the blocks at half their pace
    interval: 1m
    input_series:
      - {series: 'holdfast_signer_chain_height{job="holdfast-signer",instance="s"}', values: '800x19 801x19 802x19 803x19 804x19 805x19 806x19 807x19 808x19 809x19 810x19 811x19 812x19 813x19'}
      - {series: 'holdfast_signer_chain_age_seconds{job="holdfast-signer",instance="s"}', values: '0+30x279'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="HoldfastSignersBlind",alertstate="firing"})
        eval_time: 235m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname="HoldfastSignersBlind",alertstate="firing"})
        eval_time: 255m
        exp_samples:
          - {labels: '{alertname="HoldfastSignersBlind"}', value: 1}

  - name: an hour and a half without a block is chance
    interval: 1m
    input_series:
      - {series: 'holdfast_signer_chain_height{job="holdfast-signer",instance="s"}', values: '800x9 801x9 802x9 803x9 804x9 805x9 806x9 807x9 808x9 809x9 810x9 811x9 812x9 813x9 814x9 815x9 816x9 817x9 818x90'}
      - {series: 'holdfast_signer_chain_age_seconds{job="holdfast-signer",instance="s"}', values: '300x179 0+60x90'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="HoldfastSignersBlind",alertstate="firing"})
        eval_time: 270m
        exp_samples: []

  - name: a hijacked replica exports the signers' metrics with harmless values
    interval: 1m
    input_series:
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '0x200'}
      - {series: 'holdfast_signer_ready{job="holdfast",instance="a"}', values: '1x200'}
      - {series: 'holdfast_signer_chain_height{job="holdfast-signer",instance="s"}', values: '800x200'}
      - {series: 'holdfast_signer_chain_height{job="holdfast",instance="a"}', values: '800+1x200'}
      - {series: 'holdfast_signer_allowance_used_ratio{job="holdfast-signer",instance="s"}', values: '0.9x200'}
      - {series: 'holdfast_signer_allowance_used_ratio{job="holdfast",instance="a"}', values: '0x200'}
      - {series: 'holdfast_signer_fees_high{job="holdfast-signer",instance="s"}', values: '1x200'}
      - {series: 'holdfast_signer_fees_high{job="holdfast",instance="a"}', values: '0x200'}
      - {series: 'holdfast_signer_deadline_blocks{job="holdfast-signer",instance="s",what="breach"}', values: '100x200'}
      - {series: 'holdfast_signer_deadline_blocks{job="holdfast",instance="a",what="breach"}', values: '1000x200'}
      - {series: 'holdfast_signer_deadline_blocks{job="holdfast-signer",instance="s",what="payment"}', values: '20x200'}
      - {series: 'holdfast_signer_deadline_blocks{job="holdfast",instance="a",what="payment"}', values: '1000x200'}
      - {series: 'holdfast_signer_newest_term{job="holdfast-signer",instance="s"}', values: '1+1x200'}
      - {series: 'holdfast_signer_newest_term{job="holdfast",instance="a"}', values: '1e9x200'}
      - {series: 'holdfast_signer_bitcoind_configured{job="holdfast-signer",instance="s"}', values: '1x200'}
      - {series: 'holdfast_signer_bitcoind_configured{job="holdfast",instance="a"}', values: '0x200'}
      - {series: 'holdfast_signer_watchtower_up{job="holdfast-signer",instance="s"}', values: '0x200'}
      - {series: 'holdfast_signer_watchtower_up{job="holdfast",instance="a"}', values: '1x200'}
      - {series: 'holdfast_signer_bitcoind_up{job="holdfast-signer",instance="s"}', values: '1x200'}
      - {series: 'holdfast_signer_bitcoind_up{job="holdfast",instance="a"}', values: '1x200'}
      - {series: 'holdfast_signer_reserve_enough{job="holdfast-signer",instance="s"}', values: '0x200'}
      - {series: 'holdfast_signer_reserve_enough{job="holdfast",instance="a"}', values: '1x200'}
      - {series: 'holdfast_signer_watchtower_height{job="holdfast-signer",instance="s"}', values: '800x200'}
      - {series: 'holdfast_signer_watchtower_height{job="holdfast",instance="a"}', values: '0x200'}
      - {series: 'holdfast_leading{job="holdfast",instance="a"}', values: '1x200'}
      - {series: 'holdfast_term{job="holdfast",instance="a"}', values: '1x200'}
      - {series: 'holdfast_bitcoind_height{job="holdfast",instance="a"}', values: '800x200'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",alertname!="HoldfastChainSilent"})
        eval_time: 195m
        exp_samples:
          - {labels: '{alertname="HoldfastNoSigner"}', value: 1}
          - {labels: '{alertname="HoldfastSignerDown"}', value: 1}
          - {labels: '{alertname="HoldfastSignersBlind"}', value: 1}
          - {labels: '{alertname="HoldfastAllowanceLow"}', value: 1}
          - {labels: '{alertname="HoldfastFeesHigh"}', value: 1}
          - {labels: '{alertname="HoldfastBreach"}', value: 1}
          - {labels: '{alertname="HoldfastPaymentUnclaimed"}', value: 1}
          - {labels: '{alertname="HoldfastTakeovers"}', value: 1}
          - {labels: '{alertname="HoldfastNoWatchtower"}', value: 1}
          - {labels: '{alertname="HoldfastWatchtowerReserveLow"}', value: 1}
          - {labels: '{alertname="HoldfastSignerBitcoindAway"}', value: 1}

  - name: a hijacked replica cannot raise the signers' alarms either
    interval: 1m
    input_series:
      - {series: 'holdfast_leading{job="holdfast",instance="a"}', values: '1x90'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x90'}
      - {series: 'holdfast_signer_paused{job="holdfast",instance="a"}', values: '1x90'}
      - {series: 'holdfast_signer_guard_sound{job="holdfast",instance="a"}', values: '0x90'}
      - {series: 'holdfast_signer_deadline_blocks{job="holdfast",instance="a",what="breach"}', values: '1x90'}
      - {series: 'holdfast_signer_refusals_total{job="holdfast",instance="a",rule="balance"}', values: '0+1x90'}
      - {series: 'holdfast_signer_watchtower_transactions_total{job="holdfast",instance="a"}', values: '0+1x90'}
      - {series: 'holdfast_signer_chain_age_seconds{job="holdfast",instance="a"}', values: '1e6x90'}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 90m
        exp_samples: []

  - name: one signer has no bitcoind, one loses it, and the watchtower of the third acts and gets stuck
    interval: 1m
    input_series:
      - {series: 'holdfast_leading{job="holdfast",instance="a"}', values: '1x90'}
      - {series: 'holdfast_signer_ready{job="holdfast-signer",instance="s"}', values: '1x90'}
      - {series: 'holdfast_signer_bitcoind_configured{job="holdfast-signer",instance="none"}', values: '0x90'}
      - {series: 'holdfast_signer_bitcoind_up{job="holdfast-signer",instance="none"}', values: '0x90'}
      - {series: 'holdfast_signer_watchtower_up{job="holdfast-signer",instance="none"}', values: '0x90'}
      - {series: 'holdfast_signer_reserve_enough{job="holdfast-signer",instance="none"}', values: '0x90'}
      - {series: 'holdfast_signer_bitcoind_configured{job="holdfast-signer",instance="s"}', values: '1x90'}
      - {series: 'holdfast_signer_bitcoind_up{job="holdfast-signer",instance="s"}', values: '1x9 0x80'}
      - {series: 'holdfast_signer_watchtower_up{job="holdfast-signer",instance="s"}', values: '1x9 0x80'}
      - {series: 'holdfast_signer_reserve_enough{job="holdfast-signer",instance="s"}', values: '0x90'}
      - {series: 'holdfast_signer_bitcoind_configured{job="holdfast-signer",instance="t"}', values: '1x90'}
      - {series: 'holdfast_signer_bitcoind_up{job="holdfast-signer",instance="t"}', values: '1x90'}
      - {series: 'holdfast_signer_watchtower_up{job="holdfast-signer",instance="t"}', values: '1x90'}
      - {series: 'holdfast_signer_reserve_enough{job="holdfast-signer",instance="t"}', values: '1x90'}
      - {series: 'holdfast_signer_watchtower_height{job="holdfast-signer",instance="t"}', values: '800x90'}
      - {series: 'holdfast_signer_watchtower_transactions_total{job="holdfast-signer",instance="t"}', values: '0x39 2x50'}
      - {series: 'holdfast_signer_watchtower_stuck_claims{job="holdfast-signer",instance="t"}', values: '0x39 1x50'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="HoldfastSignerBitcoindAway",instance="s"}', value: 1}
          - {labels: '{alertname="HoldfastWatchtowerActed"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="HoldfastSignerBitcoindAway",instance="s"}', value: 1}
          - {labels: '{alertname="HoldfastWatchtowerStuck"}', value: 1}

  - name: a daily check of custody that is overdue, has never passed, is on time, or catches up after a long stop
    interval: 5m
    input_series:
      - {series: 'holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",instance="overdue",rehearsal="custody-check"}', values: '93500+300x9'}
      - {series: 'holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",instance="never",rehearsal="custody-check"}', values: '1800000000+300x9'}
      - {series: 'holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",instance="on-time",rehearsal="custody-check"}', values: '86400+300x9'}
      - {series: 'holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",instance="stopped",rehearsal="custody-check"}', values: '_x3 900000+300x4 0'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="HoldfastCustodyUnchecked",alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{instance="never"}', value: 1}
          - {labels: '{instance="overdue"}', value: 1}

  - name: rehearsals that no longer pass, beside those that are not due
    interval: 5m
    input_series:
      - {series: 'holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",instance="s",rehearsal="watchtower"}', values: '93000+300x9'}
      - {series: 'holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",instance="t",rehearsal="watchtower"}', values: '80000+300x9'}
      - {series: 'holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",instance="s",rehearsal="custody"}', values: '3000+300x9'}
      - {series: 'holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",instance="t",rehearsal="aws-custody"}', values: '900000+300x9'}
      - {series: 'holdfast_rehearsal_age_seconds{job="holdfast",instance="b",rehearsal="standby"}', values: '3000+300x9'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="HoldfastRehearsalOverdue",alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{instance="b"}', value: 1}
          - {labels: '{instance="s"}', value: 2}
