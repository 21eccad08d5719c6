rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: one lost gateway is a ticket, and the last one pages
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast-gateway",instance="dead"}', values: '1x9 0x30'}
      - {series: 'holdfast_gateway_ready{instance="dead"}', values: '1x9 stale'}
      - {series: 'up{job="holdfast-gateway",instance="cut"}', values: '1x40'}
      # A takeover in minute 20, and no leader from minute 30.
      - {series: 'holdfast_gateway_ready{instance="cut"}', values: '1x19 0 1x8 0x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~".*Gateway.*",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastGatewayDown",instance="dead"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertname=~".*Gateway.*",alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HoldfastGatewayDown",instance="dead"}', value: 1}
          - {labels: '{alertname="HoldfastGatewayDown",instance="cut"}', value: 1}
          - {labels: '{alertname="HoldfastNoGateway"}', value: 1}

  - name: gateways that serve no metrics page
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast-gateway",instance="dead"}', values: '0x5'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="HoldfastNoGateway",alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{}', value: 1}]

  - name: a group whose last gateway has left DNS pages
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast-gateway",instance="gone"}', values: '1x5 stale'}
      - {series: 'holdfast_gateway_ready{instance="gone"}', values: '1x5 stale'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="HoldfastNoGateway",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{}', value: 1}]

  - name: a node without gateways misses none
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast",instance="a"}', values: '1x10'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname=~".*Gateway.*"}', eval_time: 10m, exp_samples: []}

  - name: a webhook that stays behind, and a certificate that expires
    interval: 1m
    input_series:
      - {series: 'holdfast_gateway_webhook_delay_seconds{instance="g",webhook="stuck"}', values: '0+60x15'}
      - {series: 'holdfast_gateway_webhook_delay_seconds{instance="h",webhook="stuck"}', values: '0x15'}
      - {series: 'holdfast_gateway_webhook_delay_seconds{instance="g",webhook="restarting"}', values: '0x10 60+60x4'}
      - {series: 'holdfast_gateway_certificate_remaining_seconds{instance="g"}', values: '173000-60x15'}
    promql_expr_test:
      - expr: count by (alertname, instance, webhook) (ALERTS{alertname=~".*(Webhook|Certificate).*",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="HoldfastWebhookBehind",webhook="stuck"}', value: 1}
          - {labels: '{alertname="HoldfastCertificateExpires",instance="g"}', value: 1}
          - {labels: '{alertname="HoldfastCertificateExpiresSoon",instance="g"}', value: 1}

  - name: a macaroon that expires, until it is revoked
    interval: 1m
    input_series:
      - {series: 'holdfast_gateway_macaroons_expiring{instance="in use"}', values: '1x5'}
      - {series: 'holdfast_gateway_macaroons_expiring{instance="revoked"}', values: '1x2 0x2'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="HoldfastMacaroonExpires",alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{instance="in use"}', value: 1}

  - name: receipts that stay overdue or never come, but not one that is late for minutes
    interval: 1m
    input_series:
      - {series: 'holdfast_gateway_receipts_overdue{job="holdfast-gateway",instance="stuck"}', values: '0x25 1x14'}
      - {series: 'holdfast_gateway_receipts_overdue{job="holdfast-gateway",instance="late"}', values: '0x35 1x4'}
      - {series: 'holdfast_gateway_receipts_missing_total{job="holdfast-gateway",instance="now"}', values: '0x35 1x4'}
      - {series: 'holdfast_gateway_receipts_missing_total{job="holdfast-gateway",instance="new"}', values: '_x36 1x4'}
      - {series: 'holdfast_gateway_receipts_missing_total{job="holdfast-gateway",instance="long ago"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~".*Receipt.*",alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HoldfastReceiptOverdue",instance="stuck"}', value: 1}
          - {labels: '{alertname="HoldfastReceiptMissing",instance="now"}', value: 1}
          - {labels: '{alertname="HoldfastReceiptMissing",instance="new"}', value: 1}

  - name: a fifth of all calls fail beside a flood without tokens, or every withdrawal does beside many lookups
    interval: 1m
    input_series:
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="fifth",method="Pay",code="Ok"}', values: '0+80x20'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="fifth",method="Pay",code="Unavailable"}', values: '0+20x20'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="fifth",method="Pay",code="Unauthenticated"}', values: '0+9000x20'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="rare",method="Get",code="Ok"}', values: '0+1000x20'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="rare",method="Send",code="Ok"}', values: '7x20'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="rare",method="Send",code="Internal"}', values: '0+1x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="HoldfastGatewayCallsFail",alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (instance, severity) (ALERTS{alertname="HoldfastGatewayCallsFail",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{instance="fifth",severity="page"}', value: 1}
          - {labels: '{instance="rare",severity="page"}', value: 1}

  - name: one burst, a few failures and the mistakes of clients page nobody
    interval: 1m
    input_series:
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="burst",method="Subscribe",code="Unavailable"}', values: '0x4 500x25'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="few",method="Pay",code="Ok"}', values: '0+95x30'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="few",method="Pay",code="Unavailable"}', values: '0+5x30'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="clients",method="Pay",code="InvalidArgument"}', values: '0+50x30'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="clients",method="Pay",code="NotFound"}', values: '0+50x30'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="clients",method="Pay",code="PermissionDenied"}', values: '0+50x30'}
      - {series: 'holdfast_gateway_calls_total{job="holdfast-gateway",instance="clients",method="Pay",code="Unknown"}', values: '0+50x30'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertname="HoldfastGatewayCallsFail",alertstate="firing"}[30m])', eval_time: 30m, exp_samples: []}
