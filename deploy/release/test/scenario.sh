#!/usr/bin/env bash
# Runs inside the container of test-packages.sh, with the packages in old/ and their next version in new/.
set -Eeuo pipefail
shopt -s inherit_errexit
here=$(dirname "$0")
# shellcheck source-path=SCRIPTDIR source=../common.sh
. "$here/common.sh"
# shellcheck source-path=SCRIPTDIR source=neighbours.sh
. "$here/neighbours.sh"

readonly SERVICES=(holdfast-signer holdfast-node holdfast-front holdfast-gateway)
readonly PACKAGES=(holdfast holdfast-postgres "${SERVICES[@]}")
readonly GET_INFO=https://localhost:9740/v1/getinfo

main() {
  [ "$HOSTNAME" = holdfast-test ] || die 64 "this would change your machine: run test-packages.sh"
  trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
  trap '[ $? -eq 0 ] || journalctl --no-pager --output cat --lines 40 --unit "holdfast-*" --unit "shop-*" >&2' EXIT
  local steps=(install_starts_nothing packages_are_complete set_up_node set_up_gateway open_channel pay_after_kill
    upgrade_restarts upgrade_leaves_stopped_service remove_stops purge_keeps_secrets reinstall_continues) step
  for step in "${steps[@]}"; do
    "$step"
    echo "ok: ${step//_/ }"
  done
  echo "${#steps[@]} passed, 0 failed"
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
  systemd-analyze verify "${SERVICES[@]/%/.service}"
  /usr/share/holdfast/postgres/setup.sh --help >/dev/null
  ls /usr/share/holdfast/{examples/holdfast-signer.service.d/file.conf,pkcs11/softhsm/make-token.sh} >/dev/null
}

set_up_node() {
  start_bitcoind
  useradd --create-home operator --no-user-group
  echo 'operator ALL = NOPASSWD: ALL' >/etc/sudoers.d/operator
  install -m 600 -o operator /root/bitcoind.password /home/operator/
  as_operator \
    'holdfast init --network regtest --bitcoind-user holdfast --bitcoind-password-file bitcoind.password' \
    'sudo holdfast-setup/localhost/install.sh' \
    'holdfast info'
}

set_up_gateway() {
  as_operator \
    'sudo holdfast pki issue --dir holdfast-setup/authority --out /etc/holdfast/tls operator gateway' \
    "holdfast-gateway config | sed '/^endpoints/c endpoints = [\"127.0.0.1:9736\"]' | sudo tee /etc/holdfast/gateway.toml >/dev/null" \
    'sudo holdfast-gateway init' \
    'sudo chown -R holdfast-gateway: /etc/holdfast/gateway /etc/holdfast/tls/operator-gateway.key' \
    'sudo systemctl enable --now holdfast-gateway' \
    '(umask 077; sudo holdfast-gateway token new shop --role invoice --for curl >shop.curl)' \
    "curl --silent --config shop.curl $GET_INFO | jq --exit-status .identity_pubkey"
  gateway_answers
  [ "$(curl --silent --output /dev/null --write-out '%{http_code}' --cacert /etc/holdfast/gateway/tls.cert "$GET_INFO")" = 401 ]
}

gateway_answers() {
  local answer
  answer=$(curl --silent --show-error --fail --config /home/operator/shop.curl "$GET_INFO")
  [ "$(jq --raw-output .identity_pubkey <<<"$answer")" = "$(us info --json | jq --raw-output .node_id)" ]
}

as_operator() { # as_operator <command line>...
  local start=$SECONDS command
  for command; do
    echo "\$ $command"
    runuser --login operator --command "$command"
  done
  echo "the set-up took $# commands and $((SECONDS - start)) seconds"
}

open_channel() {
  start_shop >/dev/null
  mine 1 "$(us address)"
  mine 1 "$(shop address)"
  mine 100
  wait_for 'our coins' holds '.onchain_spendable_sat > 0' us balance
  wait_for "the shop's coins" holds '.onchain_spendable_sat > 0' shop balance
  quietly us channel open "$(shop info --json | jq -r .node_id)@127.0.0.1:19735" 1000000sat
  wait_for 'the funding transaction' is_funding_sent
  mine 6
  pay
}

is_funding_sent() { bitcoin getrawmempool '[]' | jq --exit-status 'length > 0'; }

pay_after_kill() {
  local leader
  leader=$(unit holdfast-node MainPID)
  ((leader > 0))
  kill -9 "$leader"
  gateway_answers
  pay
  (($(unit holdfast-node MainPID) != leader))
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
  apt_get purge "${SERVICES[@]}"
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

pay() {
  local invoice
  wait_for 'a usable channel' holds '.channels[0].usable' us channel list
  wait_for "the shop's side of it" holds '.channels[0].usable' shop channel list
  invoice=$(shop invoice create 5000sat coffee)
  quietly holds '.status == "succeeded"' us pay "$invoice"
  paid=$((${paid:-0} + 1))
  wait_for "the shop to have $paid payments" holds "[.invoices[] | select(.state == \"paid\")] | length == $paid" shop invoice list
}

us() { runuser --user operator -- holdfast "$@"; }

holds() { # holds <jq condition> <command>...
  local answer
  answer=$("${@:2}" --json) && echo "$answer" && jq --exit-status "$1" <<<"$answer"
}

unit() { systemctl show --value --property "$2" "$1"; }

expect_unit() { [ "$(unit "$1" "$2")" = "$3" ] || die 1 "$2 of $1 is $(unit "$1" "$2"), and not $3"; }

apt_get() { quietly apt-get --yes --no-install-recommends "$@"; }

quietly() { "$@" &>/root/output || { cat /root/output >&2; return 1; }; }

main
