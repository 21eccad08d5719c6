# The alerts about amounts fire for a scraper without a token, which sees only ratios and flags.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - {series: 'holdfast_signer_watchtower_height{job="holdfast-signer"}', values: 100x200}
      - {series: 'holdfast_signer_allowance_used_ratio{job="holdfast-signer"}', values: 0.8x100 0.81x100}
      - {series: 'holdfast_signer_limit_used_ratio{job="holdfast-signer",limit="forwards"}', values: 0.8x100 0.81x100}
      - {series: 'holdfast_signer_limit_used_ratio{job="holdfast-signer",limit="repayments"}', values: 0.8x100 0.81x100}
      - {series: 'holdfast_signer_fees_high{job="holdfast-signer"}', values: 0x100 1x100}
      - {series: 'holdfast_reserve_low{job="holdfast"}', values: 0x100 1x100}
      - {series: 'holdfast_signer_reserve_enough{job="holdfast-signer"}', values: 1x100 0x100}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing",alertname=~"Holdfast(AllowanceLow|BoundFull|LimitNearlyUsed|FeesHigh|.*ReserveLow)"})
        eval_time: 100m
        exp_samples: []
      - expr: *firing
        eval_time: 200m
        exp_samples:
          - {labels: '{alertname="HoldfastAllowanceLow"}', value: 1}
          - {labels: '{alertname="HoldfastBoundFull"}', value: 1}
          - {labels: '{alertname="HoldfastLimitNearlyUsed"}', value: 1}
          - {labels: '{alertname="HoldfastFeesHigh"}', value: 1}
          - {labels: '{alertname="HoldfastReserveLow"}', value: 1}
          - {labels: '{alertname="HoldfastWatchtowerReserveLow"}', value: 1}
