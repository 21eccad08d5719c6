# Alert rules for Prometheus. Check them with `promtool check rules alerts.yml`, and test them with
# `promtool test rules alerts_test.yml`.
#
# severity page: money or the service is at risk now. severity ticket: look at it in working hours. The rules expect one
# node per Prometheus. If yours monitors several, give each a label in the scrape configuration, and add a matcher for it
# to the rules.
#
# The annotation `runbook` names the heading with the remedy, and every alert that pages has one. The package `holdfast`
# installs these pages under /usr/share/holdfast.
#
# A hijacked replica can export any name and any value, but Prometheus sets the label `job`. So each rule about the signers
# selects their job, and no alert about a hijacked replica depends on a replica's metrics.
#
# A scraper without a health token sees no amounts, so the rules read ratios and flags.
groups:
  - name: holdfast-leadership
    rules:
      - alert: HoldfastNobodyLeads
        expr: sum(holdfast_leading) == 0 or absent(holdfast_leading)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No replica leads
          description: Payments pause, and those in flight have deadlines.
          runbook: docs/how-to/alerts.md#no-replica-leads
      - alert: HoldfastTwoLead
        expr: sum(holdfast_leading) > 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Two replicas claim to lead
          description: >-
            Only the one with the newest term can write or sign, so nothing is lost. But the other should have exited.
          runbook: docs/how-to/alerts.md#two-replicas-lead
      - alert: HoldfastNoStandby
        expr: sum(holdfast_ready) < 2
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Only {{ $value }} replicas are ready, so there is no standby"
          description: If the leader dies now, payments pause until you start another replica.
      - alert: HoldfastTakeovers
        expr: changes(max(holdfast_signer_newest_term{job="holdfast-signer"})[30m:10s]) > 4
        labels: {severity: page}
        annotations:
          summary: The leader keeps changing
          description: There were {{ $value }} terms in half an hour. The leaders crash, or a replica's certificate is stolen.
          runbook: docs/how-to/alerts.md#the-leader-keeps-changing
      - alert: HoldfastReplicaDown
        expr: up{job="holdfast"} == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Replica {{ $labels.instance }} does not answer
          description: It is not running, or Prometheus cannot reach it.

  - name: holdfast-parts
    rules:
      - alert: HoldfastPartAway
        expr: holdfast_part_up == 0 and on(instance) holdfast_leading == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The leader cannot reach {{ $labels.part }}
          description: >-
            {{ if eq $labels.part "bitcoind" }}Lightning payments continue, but the node cannot claim them on
            chain{{ else }}Payments pause{{ end }}, and those in flight have
            deadlines.{{ with query "min(holdfast_htlc_nearest_deadline_blocks)" }} The first HTLC expires in {{ . | first | value }}
            blocks.{{ end }}
          runbook: docs/how-to/monitor.md#when-something-is-unavailable
      - alert: HoldfastBitcoindDown
        expr: holdfast_bitcoind_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The bitcoind {{ $labels.bitcoind }} is down, behind or lying
          description: The status page of {{ $labels.instance }} says why. Repair it before the next one fails.
      - alert: HoldfastCommitStuck
        expr: holdfast_commit_waiting_seconds > 30
        labels: {severity: page}
        annotations:
          summary: A commit has waited for {{ $value | humanizeDuration }}
          description: >-
            Postgres or its synchronous standby is unavailable. Payments pause until the commit is durable.
          runbook: docs/how-to/monitor.md#when-something-is-unavailable
      - alert: HoldfastDatabaseAtRisk
        expr: max(holdfast_database_at_risk) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Postgres could lose a commit
          description: It has no synchronous standby, or fsync is off. A lost commit closes channels.
      - alert: HoldfastQuarantine
        expr: max by (name) (holdfast_quarantined) > 0
        labels: {severity: page}
        annotations:
          summary: Leaders kept crashing, and the node has set aside {{ $labels.name }}
          description: With `all`, no payment passes. Otherwise, only that part waits.
          runbook: docs/how-to/alerts.md#see-what-is-in-quarantine
      - alert: HoldfastChannelSlotsFull
        expr: max by (direction) (holdfast_htlc_slots_used) >= 0.75
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "A channel uses {{ $value | humanizePercentage }} of its {{ $labels.direction }} HTLC slots"
          description: Payments through it fail when all are in use. `holdfast doctor` names the channel.
      - alert: HoldfastAtRisk
        # The other checks have alerts of their own.
        expr: >-
          max by (check) (holdfast_doctor_findings{severity="risk",
          check!~"certificate|channel-slots|(in|out)bound-liquidity|ledger|postgres-copies|quarantine|replica-single|reserve|wallet-low|(replica|front|gateway)-differs"}) > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The doctor has found the risk {{ $labels.check }}
          description: Run `holdfast doctor` for the details and the remedy.
      - alert: HoldfastInboundLiquidityLow
        # The doctor stays quiet on a node that receives nothing.
        expr: max by (check) (holdfast_doctor_findings{severity="risk",check="inbound-liquidity"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The channels can receive little more
          description: Payments to this node fail, and only their payers see it. `holdfast balance` shows how much is left.
          runbook: docs/how-to/channels.md#get-inbound-liquidity
      - alert: HoldfastOutboundLiquidityLow
        expr: max by (check) (holdfast_doctor_findings{severity="risk",check="outbound-liquidity"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The channels can send little more
          description: Your payments will fail for lack of a route. `holdfast balance` shows how much is left.
          runbook: docs/how-to/channels.md#open-a-channel
      - alert: HoldfastWalletLow
        expr: max by (check) (holdfast_doctor_findings{severity="risk",check="wallet-low"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The wallet cannot pay its largest recent withdrawal again
          description: Send money to `holdfast address`. `holdfast doctor` shows the amounts.
          runbook: docs/how-to/wallet.md#the-wallet-reserve
      - alert: HoldfastSettingsDiffer
        expr: max by (check) (holdfast_doctor_findings{severity="risk",check=~"(replica|front|gateway)-differs"}) > 0
        # Machines differ during every rolling change.
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: Machines that must have the same settings do not ({{ $labels.check }})
          description: The node may behave differently after the next failover. `holdfast doctor` names the machines and the settings.
          runbook: docs/how-to/high-availability.md#change-a-setting
      - alert: HoldfastCommitsSlow
        # Only for a busy node, because one slow commit of an idle node says nothing.
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(holdfast_commit_seconds_bucket[10m]))) > 0.25
          and sum by (instance) (increase(holdfast_commit_seconds_count[10m])) > 200
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: One commit in a hundred takes longer than {{ $value | humanizeDuration }}
          description: A payment waits for about five commits. Check the disks of the database and of its standby.
      - alert: HoldfastNoSigner
        expr: sum(holdfast_signer_ready{job="holdfast-signer"}) == 0 or absent(holdfast_signer_ready{job="holdfast-signer"})
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No signer is ready
          description: Payments pause, and those in flight have deadlines.
          runbook: docs/how-to/monitor.md#when-something-is-unavailable
      - alert: HoldfastSignerDown
        expr: up{job="holdfast-signer"} == 0 or holdfast_signer_ready{job="holdfast-signer"} == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Signer {{ $labels.instance }} is down or not ready
          description: Its log says what is wrong.
      - alert: HoldfastSignerAway
        expr: holdfast_signer_up == 0 and on(instance) holdfast_leading == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The leader cannot reach the signer {{ $labels.signer }}
          description: >-
            Payments continue if another signer answers. If this one is lost, replace it before the next one fails.
      - alert: HoldfastSigningPaused
        expr: max(holdfast_signer_paused{job="holdfast-signer"}) == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: An operator has paused signing
          description: Payments wait, and those in flight have deadlines. `holdfast signer status` names the operator.
          runbook: docs/how-to/operators.md#pause-signing
      - alert: HoldfastGuardBehind
        expr: holdfast_signer_guard_sound{job="holdfast-signer"} == 0
        labels: {severity: page}
        annotations:
          summary: The guard of signer {{ $labels.instance }} has lost records
          description: An old copy may have been restored. The signer signs only transactions that recover your own funds.
          runbook: docs/how-to/recover.md#the-guard-has-lost-records
      - alert: HoldfastJournalGrowsFast
        expr: sum(increase(holdfast_signer_journal_bytes_total{job="holdfast-signer"}[1d])) > 5e8
        labels: {severity: ticket}
        annotations:
          summary: The signers' journal has grown by {{ $value | humanize }}B in a day
          description: >-
            Its size limit may soon delete recent entries. On a signer, `sudo -u holdfast-signer holdfast-signer journal export`
            prints them, so that you can save them. Unless your payments explain the growth, a replica is hijacked.
      - alert: HoldfastGuardFillsUp
        expr: holdfast_signer_records_used_percent{job="holdfast-signer"} > 60
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The records of signer {{ $labels.instance }} take {{ $value }} % of their limit
          description: >-
            At 100 %, small keysends, new channels, invoices or sweeps stop. Look for a flood in the journal. Give every signer
            more memory and raise `rules.max_records_mb`. Their logs say if they cannot write the guard's archive.
      - alert: HoldfastSignerSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(holdfast_signer_call_seconds_bucket{job="holdfast-signer",call!="get-node-info"}[10m]))) > 0.5
          and sum by (instance) (increase(holdfast_signer_call_seconds_count{job="holdfast-signer",call!="get-node-info"}[10m])) > 200
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: One call to the signer in a hundred takes longer than {{ $value | humanizeDuration }}
          description: Every payment waits for several calls. Check the PKCS#11 token, and the disks of the guard and its standby.
      - alert: HoldfastCertificateExpires
        expr: >-
          holdfast_certificate_remaining_seconds < 14 * 86400
          or holdfast_signer_certificate_remaining_seconds{job="holdfast-signer"} < 14 * 86400
          or holdfast_front_certificate_remaining_seconds < 14 * 86400
          or holdfast_gateway_certificate_remaining_seconds < 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: Once it has expired, nothing can connect.
          runbook: docs/how-to/operators.md#renew-and-rotate
      - alert: HoldfastCertificateExpiresSoon
        expr: >-
          holdfast_certificate_remaining_seconds < 2 * 86400
          or holdfast_signer_certificate_remaining_seconds{job="holdfast-signer"} < 2 * 86400
          or holdfast_front_certificate_remaining_seconds < 2 * 86400
          or holdfast_gateway_certificate_remaining_seconds < 2 * 86400
        labels: {severity: page}
        annotations:
          summary: A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: Once it has expired, nothing can connect. A negative time means that it has.
          runbook: docs/how-to/operators.md#renew-and-rotate

  - name: holdfast-fronts
    rules:
      - alert: HoldfastNoFront
        expr: holdfast_fronts == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No front follows the leader
          description: No peer is connected. Payments fail, and those in flight have deadlines.
          runbook: docs/reference/errors.md#a-front-has-no-peers
      - alert: HoldfastFrontDown
        expr: up{job="holdfast-front"} == 0 or holdfast_front_ready == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Front {{ $labels.instance }} is down or not ready
          description: Peers use the other fronts. Its /readyz and its log say what is wrong.
      - alert: HoldfastFrontsLost
        expr: sum(increase(holdfast_fronts_lost_total[30m])) > 4
        labels: {severity: ticket}
        annotations:
          summary: The leader keeps losing fronts
          description: >-
            Their peers must reconnect each time. The leader's log names the fronts. If they are only busy, raise timeout_ms on
            the replicas and on the fronts.
      - alert: HoldfastFrontTurnsPeersAway
        expr: rate(holdfast_front_turned_away_total[5m]) > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: Front {{ $labels.instance }} keeps turning peers away
          description: >-
            Peers with channels may be among them. Its log names an address. Unless it is a flood, raise the limits in [peers], or
            add a front.

  - name: holdfast-gateways
    rules:
      - alert: HoldfastNoGateway
        # Gateways that have left DNS have no `up` any more. A node without gateways has had none for a day.
        expr: count(last_over_time(up{job="holdfast-gateway"}[1d])) unless count(holdfast_gateway_ready == 1)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: No gateway is up and reaches the leader
          description: The calls of their clients fail, and webhooks wait.
          runbook: docs/how-to/alerts.md#calls-to-the-gateways-fail
      - alert: HoldfastGatewayCallsFail
        # These codes are never the client's fault. LND's API also answers Unknown, but for ordinary things such as a missing
        # route. Callers without a macaroon do not count. The second part finds a rare call, such as a withdrawal, that fails
        # every time while frequent ones work.
        expr: >-
          sum by (instance) (rate(holdfast_gateway_calls_total{job="holdfast-gateway",code=~"Unavailable|Internal|DeadlineExceeded|DataLoss"}[5m]))
          > 0.1 * sum by (instance) (rate(holdfast_gateway_calls_total{job="holdfast-gateway",code!="Unauthenticated"}[5m]))
          or sum by (instance) (
          sum by (instance, method) (rate(holdfast_gateway_calls_total{job="holdfast-gateway",code=~"Unavailable|Internal|DeadlineExceeded|DataLoss"}[5m])) > 0
          unless sum by (instance, method) (rate(holdfast_gateway_calls_total{job="holdfast-gateway",code="Ok"}[5m])) > 0)
        # Longer than the window, so that one burst of failures, as in a takeover, pages nobody.
        for: 10m
        labels: {severity: page}
        annotations:
          summary: Calls to gateway {{ $labels.instance }} keep failing
          description: More than a tenth of its calls fail, or every call of one method does.
          runbook: docs/how-to/alerts.md#calls-to-the-gateways-fail
      - alert: HoldfastGatewayDown
        expr: up{job="holdfast-gateway"} == 0 or holdfast_gateway_ready == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Gateway {{ $labels.instance }} is down or cannot reach the leader
          description: Its log says what is wrong. If the node refuses it, check the role of its operator's certificate.
      - alert: HoldfastWebhookBehind
        # One gateway at a time delivers a webhook. The others report 0.
        expr: max by (webhook) (holdfast_gateway_webhook_delay_seconds) > 600
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: Webhook {{ $labels.webhook }} does not accept an event that is {{ $value | humanizeDuration }} old
          description: >-
            All later events wait behind it. The gateways' logs have the receiver's answer. Fix the receiver before the node deletes
            the events, after keep_days in [events].
      - alert: HoldfastMacaroonExpires
        expr: holdfast_gateway_macaroons_expiring > 0
        labels: {severity: ticket}
        annotations:
          summary: Clients of {{ $labels.instance }} use {{ $value }} macaroons that expire within 14 days
          description: The doctor names them. Give each client a new macaroon, and revoke its old one.
          runbook: docs/how-to/gateway.md#make-a-macaroon-for-each-client
      - alert: HoldfastReceiptOverdue
        expr: holdfast_gateway_receipts_overdue{job="holdfast-gateway"} > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Gateway {{ $labels.instance }} holds back {{ $value }} payments that have no receipt yet
          description: Your shop sees them as unpaid. A peer is away, or a replica withholds the receipts.
      - alert: HoldfastReceiptMissing
        # The last two lines find a payment from before the first scrape.
        expr: >-
          increase(holdfast_gateway_receipts_missing_total{job="holdfast-gateway"}[30m]) > 0
          or holdfast_gateway_receipts_missing_total{job="holdfast-gateway"} > 0
          unless holdfast_gateway_receipts_missing_total{job="holdfast-gateway"} offset 30m
        labels: {severity: page}
        annotations:
          summary: A replica has reported a payment to {{ $labels.instance }} that the signers do not confirm
          description: Your shop sees the payment as unpaid. The replica may be hijacked.
          runbook: docs/how-to/receiving.md#payments-that-get-none

  - name: holdfast-money
    rules:
      - alert: HoldfastExportStale
        # Also if no export has ever succeeded.
        expr: up{job="holdfast-export"} unless time() - holdfast_export_timestamp_seconds < 600
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: The monitor does not save the list of channels
          description: A recovery could miss the newest channels. On the monitor, read `journalctl --unit holdfast-export`.
      - alert: HoldfastPaymentRefused
        # The last two lines find a refusal from before the first scrape, when there is no older value to compare with.
        expr: >-
          sum by (instance, rule) (increase(holdfast_signer_refusals_total{job="holdfast-signer",rule=~"balance|payment-.*|onchain-outputs"}[10m]) > 0
          or holdfast_signer_refusals_total{job="holdfast-signer",rule=~"balance|payment-.*|onchain-outputs"} > 0
          unless holdfast_signer_refusals_total{job="holdfast-signer",rule=~"balance|payment-.*|onchain-outputs"} offset 10m)
        labels: {severity: page}
        annotations:
          summary: The signer refused to release funds under rule {{ $labels.rule }}
          description: >-
            Nobody has ordered the payment, and it exceeds the daily allowance. If none of your programs has tried to pay, a
            replica is hijacked.
          runbook: docs/how-to/limits.md#refusals
      - alert: HoldfastAllowanceLow
        expr: max(holdfast_signer_allowance_used_ratio{job="holdfast-signer"}) > 0.8
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the daily allowance is used"
          description: >-
            Payments without an operator's order fail when it is used up. Is that what your programs usually pay in a day? If
            so, raise it. If not, a replica may be hijacked.
          runbook: docs/how-to/limits.md#the-daily-allowance
      - alert: HoldfastBoundFull
        expr: max(holdfast_signer_limit_used_ratio{job="holdfast-signer",limit="forwards"}) > 0.8
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the daily loss limit's part for forwards is in use"
          description: The node declines the forwards that do not fit. Deposits and ordered payments go on.
          runbook: docs/how-to/limits.md#the-daily-loss-limit
      - alert: HoldfastLimitNearlyUsed
        expr: >-
          max by (limit) (holdfast_signer_limit_used_ratio{job="holdfast-signer",limit!~"daily-allowance|forwards|unordered-payments"}) > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the limit {{ $labels.limit }} is in use"
          description: >-
            `holdfast signer limits show` says when it renews and where it is set.
          runbook: docs/how-to/limits.md#daily-limits
      - alert: HoldfastFeesHigh
        expr: max(holdfast_signer_fees_high{job="holdfast-signer"}) == 1
        labels: {severity: page}
        annotations:
          summary: Today's on-chain fees exceed their limit
          description: Fees are high, many channels are closing, or a hijacked replica wastes your money.
          runbook: docs/how-to/alerts.md#fees-exceed-their-limit
      - alert: HoldfastBreach
        # The metric exists only while a breach is unpunished.
        expr: min(holdfast_signer_deadline_blocks{job="holdfast-signer",what="breach"})
        for: 1h
        labels: {severity: page}
        annotations:
          summary: A peer has published an old state, and you have {{ $value }} blocks left to punish it
          description: >-
            The leader or the watchtower should have taken the channel's money by now. Your last resort is a rescue, which
            closes every channel.
          runbook: docs/how-to/alerts.md#nobody-claims-your-money
      - alert: HoldfastPaymentUnclaimed
        # LDK claims it on the chain when 36 blocks are left.
        expr: min(holdfast_signer_deadline_blocks{job="holdfast-signer",what="payment"}) < 24
        labels: {severity: page}
        annotations:
          summary: You have {{ $value }} blocks left to claim a payment that you have forwarded
          description: >-
            The leader or the watchtower should have closed the channel and claimed the payment on the chain. Your last resort
            is a rescue, which closes every channel.
          runbook: docs/how-to/alerts.md#nobody-claims-your-money
      - alert: HoldfastRefusals
        # Other alerts report payments, approvals, a pause and a guard that is behind.
        expr: >-
          sum by (instance, rule) (increase(holdfast_signer_refusals_total{job="holdfast-signer",rule!~"term|identity|quorum|paused|guard-behind|balance|payment-.*|onchain-outputs"}[10m]) > 0
          or holdfast_signer_refusals_total{job="holdfast-signer",rule!~"term|identity|quorum|paused|guard-behind|balance|payment-.*|onchain-outputs"} > 0
          unless holdfast_signer_refusals_total{job="holdfast-signer",rule!~"term|identity|quorum|paused|guard-behind|balance|payment-.*|onchain-outputs"} offset 10m)
        labels: {severity: page}
        annotations:
          summary: The signer refused a request under rule {{ $labels.rule }}
          description: >-
            An operator may have asked for more than a limit allows, and a recovery causes lost-channel. Otherwise a replica is
            broken or hijacked.
          runbook: docs/how-to/operators.md#find-out-what-happened
      - alert: HoldfastOrderNotApproved
        expr: >-
          sum by (instance) (increase(holdfast_signer_refusals_total{job="holdfast-signer",rule="quorum"}[10m]) > 0
          or holdfast_signer_refusals_total{job="holdfast-signer",rule="quorum"} > 0
          unless holdfast_signer_refusals_total{job="holdfast-signer",rule="quorum"} offset 10m)
        labels: {severity: ticket}
        annotations:
          summary: An order was rejected or has expired, or a vote was not valid
          description: >-
            The signer's log says which. If nobody knows that order, run `sudo -u holdfast-signer holdfast-signer journal tail`
            on a signer to see who signed it.
      - alert: HoldfastForeignCalls
        expr: >-
          sum by (instance) (increase(holdfast_signer_refusals_total{job="holdfast-signer",rule="identity"}[10m]) > 0
          or holdfast_signer_refusals_total{job="holdfast-signer",rule="identity"} > 0
          unless holdfast_signer_refusals_total{job="holdfast-signer",rule="identity"} offset 10m)
        labels: {severity: ticket}
        annotations:
          summary: An unauthorised caller reached the signer
          description: >-
            A certificate of this deployment was revoked, or used for something that it does not allow. The signer's log names it.
      - alert: HoldfastDeadlineNear
        expr: holdfast_htlc_nearest_deadline_blocks < 18
        # An invoice may allow so few blocks, but its payment then ends within moments.
        for: 2m
        labels: {severity: page}
        annotations:
          summary: An HTLC in flight expires in {{ $value }} blocks
          description: LDK will close the channel before that, to claim the payment on chain.
          runbook: docs/how-to/alerts.md#a-payment-nears-its-deadline
      - alert: HoldfastChainLag
        expr: holdfast_chain_lag_blocks > 2
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The node is {{ $value }} blocks behind its bitcoind
          description: The node notices deadlines and cheating peers too late.
          runbook: docs/how-to/alerts.md#blocks-do-not-arrive
      - alert: HoldfastSignersBlind
        # Only a miner can set a block's timestamp, so showing old blocks slowly does not help. The second part needs no clock.
        expr: >-
          min(holdfast_signer_chain_age_seconds{job="holdfast-signer"}) > 7200
          or max(holdfast_signer_chain_height{job="holdfast-signer"})
          - max(holdfast_signer_chain_height{job="holdfast-signer"} offset 3h) < 3
        for: 10m
        labels: {severity: page}
        annotations:
          summary: The signers are hours behind the chain
          description: Without blocks, the signers cannot notice that a peer has closed a channel. The leader may be hijacked.
          runbook: docs/how-to/alerts.md#blocks-do-not-arrive
      - alert: HoldfastSignersLag
        # The early warning of an honest leader.
        expr: max(holdfast_bitcoind_height) - max(holdfast_signer_chain_height{job="holdfast-signer"}) > 3
        for: 10m
        labels: {severity: page}
        annotations:
          summary: The signers are {{ $value }} blocks behind the leader's bitcoind
          description: Without blocks, the signers cannot notice that a peer has closed a channel.
          runbook: docs/how-to/alerts.md#blocks-do-not-arrive
      - alert: HoldfastChainSilent
        # Requires two hours of data, so that a new Prometheus or replica causes no alert.
        expr: >-
          changes(holdfast_bitcoind_height[2h]) == 0 and on(instance) holdfast_bitcoind_height offset 2h
          and on(instance) holdfast_leading == 1
        labels: {severity: page}
        annotations:
          summary: bitcoind has seen no block for two hours
          description: >-
            That happens by chance once in three years. The node cannot see deadlines and cheating peers without new
            blocks.{{ with query "min(holdfast_htlc_nearest_deadline_blocks)" }} The first HTLC expires in {{ . | first | value }}
            blocks.{{ end }}
          runbook: docs/how-to/alerts.md#blocks-do-not-arrive
      - alert: HoldfastChannelsUnusable
        expr: holdfast_usable_channels < 0.5 * holdfast_channels
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Fewer than half of the channels are usable
          description: Their peers are offline. If this began with a takeover, check that they can reach the new leader.
      - alert: HoldfastChannelClosed
        expr: increase(holdfast_channels_closed_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: A channel closed
          description: "SELECT * FROM holdfast_public.channels WHERE state = 'closed' ORDER BY closed_at DESC says which and why."
      - alert: HoldfastPaymentsFail
        expr: >-
          sum by (instance) (increase(holdfast_payments_total{direction="outbound",outcome="failed"}[15m]))
          > 0.5 * sum by (instance) (increase(holdfast_payments_total{direction="outbound"}[15m]))
          and sum by (instance) (increase(holdfast_payments_total{direction="outbound"}[15m])) > 10
        labels: {severity: ticket}
        annotations:
          summary: More than half of the payments that we send fail
          description: The SQL view holdfast_public.payments has the reasons. Perhaps your channels have too little left to send.
      - alert: HoldfastLedgerDiffers
        expr: holdfast_ledger_difference_msat > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: The ledger differs from the node's money by {{ $value }} msat
          description: Payments continue, but your books may be wrong.
          runbook: docs/reference/ledger.md#if-the-ledger-differs
      - alert: HoldfastLedgerCloseDiffers
        expr: holdfast_ledger_unexplained_close_msat > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Closed channels have paid out {{ $value }} msat more or less than the ledger expects
          description: Money is missing, your books are wrong, or a peer has cheated.
          runbook: docs/how-to/alerts.md#a-close-has-paid-another-amount
      - alert: HoldfastLedgerUnchecked
        expr: holdfast_ledger_unchecked_seconds > 24 * 3600
        labels: {severity: ticket}
        annotations:
          summary: An account of the ledger was not compared with the money for a day
          description: A channel never rests, or the check is stuck. `holdfast ledger check` shows which.
      - alert: HoldfastReserveLow
        expr: holdfast_reserve_low == 1
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The wallet may not be able to pay for closing all channels
          description: Its UTXOs are below the wallet reserve, or too few for today's fees. Send bitcoin to `holdfast address`.
      - alert: HoldfastDatabaseBehind
        expr: holdfast_database_behind == 1
        labels: {severity: page}
        annotations:
          summary: The database has lost commits, so the node moves no money
          description: It still follows the chain, and makes its claims.
          runbook: docs/how-to/recover.md#restore-the-database
      - alert: HoldfastSendFailed
        expr: holdfast_failed_sends > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} withdrawals can no longer confirm"
          description: Their payees were not paid. `holdfast balance` lists them for a week. Send them again with new keys.
      - alert: HoldfastClaimsUnderfunded
        expr: holdfast_claims_underfunded > 0
        for: 20m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} claims of closed channels cannot pay their fees"
          description: They may miss their deadlines.
          runbook: docs/how-to/alerts.md#claims-cannot-pay-their-fees

  # For signers with a bitcoind of their own: docs/how-to/watchtower.md.
  - name: holdfast-watchtower
    rules:
      - alert: HoldfastSignerBitcoindAway
        expr: >-
          holdfast_signer_bitcoind_configured{job="holdfast-signer"} == 1
          and (holdfast_signer_bitcoind_up{job="holdfast-signer"} == 0
          or holdfast_signer_watchtower_up{job="holdfast-signer"} == 0)
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Signer {{ $labels.instance }} cannot watch the chain by itself
          description: Its bitcoind is down, behind, or on another chain. The signer's log says which. Payments continue.
      - alert: HoldfastNoWatchtower
        expr: >-
          max(holdfast_signer_bitcoind_configured{job="holdfast-signer"}) == 1
          unless max(holdfast_signer_bitcoind_up{job="holdfast-signer"}
          * holdfast_signer_watchtower_up{job="holdfast-signer"}) == 1
        for: 1h
        labels: {severity: page}
        annotations:
          summary: No signer watches the chain by itself
          description: Until one does, only the leader defends your channels.
          runbook: docs/how-to/watchtower.md#when-the-signers-bitcoind-fails
      - alert: HoldfastRehearsalOverdue
        # The watchtower's is daily, and the others come within minutes.
        expr: >-
          holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",rehearsal="watchtower"} > 26 * 3600
          or holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",rehearsal="custody"} > 3600
          or holdfast_rehearsal_age_seconds > 3600
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has not passed its {{ $labels.rehearsal }} rehearsal for {{ $value | humanizeDuration }}"
          description: This protection may fail when you need it. Run `holdfast drill --keep-leader` to see why.
      - alert: HoldfastCustodyUnchecked
        # If the check has never passed, its age counts from 1970. The timer first runs 20 minutes after the signer's start.
        expr: holdfast_signer_rehearsal_age_seconds{job="holdfast-signer",rehearsal="custody-check"} > 26 * 3600
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has not passed the daily check of its custody in the last 26 hours"
          description: AWS or Vault may not let this signer start again, so keep it running. `holdfast doctor` says why.
          runbook: docs/how-to/monitor.md#the-daily-check-of-custody
      - alert: HoldfastWatchtowerActed
        # The last two lines find a transaction from before the first scrape.
        expr: >-
          sum(increase(holdfast_signer_watchtower_transactions_total{job="holdfast-signer"}[30m]) > 0
          or holdfast_signer_watchtower_transactions_total{job="holdfast-signer"} > 0
          unless holdfast_signer_watchtower_transactions_total{job="holdfast-signer"} offset 30m)
        labels: {severity: page}
        annotations:
          summary: The signers have defended a channel, because the leader has not
          description: The leader is down, bids too little, or is hijacked. They also punish every breach first.
          runbook: docs/how-to/alerts.md#the-watchtower-has-acted
      - alert: HoldfastWatchtowerStuck
        # A claim may have to wait one block for a UTXO.
        expr: max(holdfast_signer_watchtower_stuck_claims{job="holdfast-signer"}) > 0
        for: 30m
        labels: {severity: page}
        annotations:
          summary: The signers cannot publish or pay for {{ $value }} claims
          description: They may miss their deadlines.
          runbook: docs/how-to/alerts.md#claims-cannot-pay-their-fees
      - alert: HoldfastWatchtowerReserveLow
        expr: >-
          max(holdfast_signer_reserve_enough{job="holdfast-signer"}) == 0
          and max(holdfast_signer_watchtower_height{job="holdfast-signer"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: The watchtower reserve would not last through a fee spike
          description: The watchtower could not pay for all claims of the payments in flight.
          runbook: docs/how-to/watchtower.md#the-watchtower-reserve

  - name: holdfast-process
    rules:
      - alert: HoldfastStuck
        expr: holdfast_snapshot_age_seconds > 60
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The node of {{ $labels.instance }} has not answered for {{ $value | humanizeDuration }}
          description: It is probably waiting for the signer. Payments pause, and those in flight have deadlines.
          runbook: docs/how-to/alerts.md#the-node-does-not-answer
      - alert: HoldfastDiskFull
        # The size leaves out boot partitions.
        expr: >-
          holdfast_signer_disk_free_bytes{job="holdfast-signer"} < 2e8
          or predict_linear(holdfast_signer_disk_free_bytes{job="holdfast-signer"}[6h], 86400) < 0
          and holdfast_signer_disk_free_bytes{job="holdfast-signer"} < 5e9
          or node_filesystem_avail_bytes{job="holdfast-disks"} < 0.05 * (node_filesystem_size_bytes > 4e9)
        for: 10m
        labels: {severity: page}
        annotations:
          summary: A disk of {{ $labels.instance }} is nearly full
          description: Payments stop when Postgres or the guard cannot write.
          runbook: docs/how-to/alerts.md#a-disk-is-nearly-full
      - alert: HoldfastMemoryGrows
        expr: >-
          holdfast_process_resident_memory_bytes > 1.5 * (holdfast_process_resident_memory_bytes offset 1d)
          and holdfast_process_resident_memory_bytes > 1e9
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: Replica {{ $labels.instance }} uses over 50 % more memory than yesterday
          description: If the number of channels has not changed, this should not happen. A handover frees the memory for now.
