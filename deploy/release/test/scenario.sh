#!/usr/bin/env bash
# Runs inside the container of test-packages.sh, with the packages in old/ and their next version in new/.
set -Eeuo pipefail
shopt -s inherit_errexit
here=$(dirname "$0")
# shellcheck source-path=SCRIPTDIR source=../common.sh
. "$here/common.sh"
# shellcheck source-path=SCRIPTDIR source=neighbours.sh
. "$here/neighbours.sh"
# shellcheck source-path=SCRIPTDIR source=operator.sh
. "$here/operator.sh"

readonly SERVICES=(holdfast-signer holdfast-node holdfast-front holdfast-gateway)
readonly PACKAGES=(holdfast holdfast-postgres "${SERVICES[@]}")

main() {
  run_steps prepare_machine install_starts_nothing packages_are_complete five_commands_to_a_paid_shop monitor_watches \
    failed_export_is_noticed alerts_stay_on defaults_are_safe pay_after_kill postgres_returns_after_kill \
    missing_keys_are_not_replaced adopt_a_signer_set_up_by_hand upgrade_restarts \
    upgrade_leaves_stopped_service remove_stops purge_keeps_secrets reinstall_continues new_node_in_softhsm
}

install_starts_nothing() {
  apt_get install "$here"/old/*.deb
  for service in "${SERVICES[@]}"; do
    expect_unit "$service" UnitFileState disabled
    expect_unit "$service" ExecMainStartTimestampMonotonic 0
  done
}

packages_are_complete() {
  for program in holdfast "${SERVICES[@]}"; do
    [ "$(man --where "$program")" = "/usr/share/man/man1/$program.1.gz" ]
    bash -c ". /usr/share/bash-completion/completions/$program && complete -p $program" >/dev/null
  done
  man --where 1holdfast holdfast-signer >/dev/null
  id "${SERVICES[@]}" >/dev/null
  systemd-analyze verify "${SERVICES[@]/%/.service}" holdfast-export.timer holdfast-custody-check.timer
  /usr/share/holdfast/postgres/setup.sh --help >/dev/null
  ls /usr/share/holdfast/{examples/holdfast-signer.service.d/file.conf,pkcs11/softhsm/make-token.sh,docs/how-to/monitor.md} >/dev/null
}

five_commands_to_a_paid_shop() {
  ln -s "$here"/old/*.deb /home/operator/
  page install 'On one machine' 1 's/btcpay/curl >shop.curl/'
  # Only install.sh brings Prometheus.
  systemd-analyze verify holdfast-monitor.service
  start_shop behind-front >/dev/null
  fill_wallets
  open_channel shop us 9735
  get_paid 90000
  wait_for 'the Alertmanager' prometheus_says alertmanagers '.activeAlertmanagers | length == 1'
}

failed_export_is_noticed() {
  local state=/var/lib/holdfast-monitor stale='any(.alerts[]; .labels.alertname == "HoldfastExportStale")'
  wait_for 'no alert' prometheus_says alerts "$stale | not"
  # The last export is an hour old, and the next cannot write its file.
  rm $state/channels.new && mkdir $state/channels.new
  sed -i "s/ .*/ $((EPOCHSECONDS - 3600))/" $state/served/export.txt
  refused failed systemctl start holdfast-export
  wait_for 'the alert' prometheus_says alerts "$stale"
  rmdir $state/channels.new
}

alerts_stay_on() {
  refused '9093" -> unset' as_operator "sed -i.old '/^alertmanagers/d' holdfast-setup/machines.toml" 'holdfast init' \
    'sudo holdfast-setup/localhost/install.sh'
  as_operator 'mv holdfast-setup/machines.toml{.old,}' 'holdfast init'
}

defaults_are_safe() {
  local found token
  refused 401 curl --silent --show-error --fail --cacert /etc/holdfast/gateway/tls.cert $GATEWAY/v1/getinfo
  token=$(holdfast-gateway token new thief --role admin --for curl)
  refused 'needs the role' curl --silent --fail-with-body --config <(echo "$token") $GATEWAY/holdfast/v1/payments/invoice \
    --header 'Idempotency-Key: loot' --data "{\"invoice\": \"$(shop invoice create 1000sat loot)\"}"
  refused refused holdfast --config /etc/holdfast/monitor.toml signer pause
  cp -r /home/operator/.config/holdfast /root/other
  holdfast-signer pins --config /srv/shop/signer.toml >/root/other/cli/pins
  refused pins holdfast --config /root/other/cli.toml address
  cmp <(signer pins) /etc/holdfast/gateway/pins
  # Only what needs more machines.
  found=$(us doctor --json --channel-backup /var/lib/holdfast-monitor/channels.json) || true
  diff <(jq -r '.findings[] | select(.severity != "note").check' <<<"$found" | sort) \
    <(printf '%s\n' bitcoind-single postgres-{archive,copies} replica-single signer-single)
}

gateway_answers() { [ "$(gateway /v1/getinfo | jq -r .identity_pubkey)" = "$(us info --json | jq -r .node_id)" ]; }

adopt_a_signer_set_up_by_hand() (
  cd /etc/holdfast
  mv signer by-hand
  mv by-hand/custody-file-passphrase passphrase
  rm .signer.toml.sha256 /etc/systemd/system/holdfast-signer.service.d/00-init.conf
  cp {/usr/share/holdfast/examples,/etc/systemd/system}/holdfast-signer.service.d/file.conf
  sed -i '1d; s|signer/custody-file-|/run/credentials/holdfast-signer.service/|; s|"signer/|"by-hand/|' signer.toml
  refused 'written by hand' as_operator 'sudo holdfast-setup/localhost/install.sh'
  as_operator 'mv holdfast-setup old' 'mkdir copy' 'cp /etc/holdfast/{signer,node}.toml copy' 'rm -r .config/holdfast'
  page install 'Files that you have edited' 1 's|/etc/holdfast|copy --authority old/authority|'
  grep -q 'Written by' signer.toml
  grep -q '^approvers' signer.toml
  pay
)

pay_after_kill() {
  local leader
  leader=$(unit holdfast-node MainPID)
  ((leader > 0))
  kill -9 "$leader"
  gateway_answers
  pay
  (($(unit holdfast-node MainPID) != leader))
}

postgres_returns_after_kill() {
  local cluster
  cluster=postgresql@$(ls /etc/postgresql)-main
  systemctl kill --signal KILL "$cluster"
  wait_for 'Postgres to restart' has_restarted "$cluster"
  wait_for 'a payment' pay_now 5000
}

has_restarted() { (($(unit "$1" NRestarts) > 0)) && systemctl is-active "$1"; }

missing_keys_are_not_replaced() {
  mv /var/lib/{holdfast-signer,unmounted}
  refused 'keys are missing' as_operator 'sudo holdfast-setup/localhost/install.sh'
  mv --no-target-directory /var/lib/{unmounted,holdfast-signer}
}

upgrade_restarts() {
  local -A before
  for service in "${SERVICES[@]}"; do before[$service]=$(unit "$service" MainPID); done
  apt_get install "$here"/new/*.deb
  for service in "${SERVICES[@]}"; do
    expect_unit "$service" ActiveState active
    expect_unit "$service" UnitFileState enabled
    (($(unit "$service" MainPID) != ${before[$service]}))
    # The link of a replaced program ends in "(deleted)".
    [ "$(readlink "/proc/$(unit "$service" MainPID)/exe")" = "/usr/bin/$service" ]
  done
  pay
}

upgrade_leaves_stopped_service() {
  systemctl stop holdfast-front
  apt_get install --reinstall "$here"/new/holdfast-front_*.deb
  expect_unit holdfast-front ActiveState inactive
  systemctl start holdfast-front
}

remove_stops() {
  apt_get remove "${PACKAGES[@]}"
  for service in "${SERVICES[@]}"; do
    expect_unit "$service" ActiveState inactive
    expect_unit "$service" LoadState not-found
  done
}

purge_keeps_secrets() {
  local before
  before=$(what_must_stay)
  for file in seed.sealed guard passphrase token.key; do grep --quiet "$file" <<<"$before"; done
  apt_get purge holdfast "${SERVICES[@]}"
  diff <(echo "$before") <(what_must_stay)
  [ -z "$(find /usr /etc/systemd/system/*.wants -name '*holdfast*')" ]
}

what_must_stay() {
  find /etc/holdfast /var/lib/holdfast-signer /etc/systemd/system/holdfast-*.d \
    -printf '%p %u %g %m\n' -type f -exec sha256sum {} \;
  id "${SERVICES[@]}"
}

# The signer would refuse to sign for the old channel without its seed, or without the guard's latest record. The gateway
# would refuse the old token without its key.
reinstall_continues() {
  apt_get install "$here"/new/*.deb
  systemctl start "${SERVICES[@]}"
  pay
  gateway_answers
}

new_node_in_softhsm() {
  local description=/home/operator/holdfast-setup/machines.toml
  systemctl stop holdfast-{gateway,node,signer}
  env --chdir=/ runuser -u postgres -- dropdb --force holdfast
  rm -rf /etc/holdfast/{,.}{signer,node,gateway,monitor,pins}* /var/lib/holdfast-signer /etc/systemd/system/holdfast-*.d \
    /home/operator/{holdfast-setup,.config/holdfast}
  page custody/pkcs11 SoftHSM
  page install 'On one machine' 1 '/^holdfast init\|--gateway/!d'
  sed -i '1i machine_files = ["/etc/holdfast/pin"]' $description
  sed -n '/^\[custody\]/,/^pin_file/{s/^\[/[signer./; p}' /opt/test/how-to/custody/pkcs11.md >>$description
  page install 'Change a setting'
  signer check | grep -i token
  fill_wallets
  open_channel us shop 19735
  pay
}

main
