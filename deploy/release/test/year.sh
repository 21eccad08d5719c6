#!/usr/bin/env bash
# A node's life, inside the container of test-packages.sh. An earlier release's packages are in old/, and today's in new/.
set -Eeuo pipefail
shopt -s inherit_errexit
here=$(dirname "$0")
# shellcheck source-path=SCRIPTDIR source=../common.sh
. "$here/common.sh"
# shellcheck source-path=SCRIPTDIR source=neighbours.sh
. "$here/neighbours.sh"
# shellcheck source-path=SCRIPTDIR source=operator.sh
. "$here/operator.sh"

readonly INSTALL='sudo holdfast-setup/localhost/install.sh'
readonly DESCRIPTION=/home/operator/holdfast-setup/machines.toml
readonly INIT='holdfast init --network regtest --bitcoind-user holdfast --bitcoind-password-file bitcoind.password'

main() {
  run_steps prepare_machine install_the_release upgrade_and_renew describe_everything monitor_watches \
    raise_no_cap_by_accident rotate_everything rotate_the_pinned_certificate survive_an_expired_certificate \
    answer_a_theft lose_the_machine retire
}

# With a gateway, and with edits in the files that `init` has written.
install_the_release() {
  apt_get install "$here"/old/*.deb
  as_operator "$INIT" "$INSTALL" \
    'sudo holdfast pki issue --dir holdfast-setup/authority --out /etc/holdfast/tls operator gateway' \
    "holdfast-gateway config | sed '/^endpoints/c endpoints = [\"127.0.0.1:9736\"]' | sudo tee /etc/holdfast/gateway.toml >/dev/null" \
    'sudo holdfast-gateway init' \
    'sudo chown -R holdfast-gateway: /etc/holdfast/gateway /etc/holdfast/tls/operator-gateway.key' \
    'sudo holdfast-gateway token new shop --role spend --for curl >shop.curl'
  admit_the_gateway
  systemctl restart holdfast-{signer,node,gateway}
  signer backup --shares 3 --threshold 2 --out /tmp/shares
  start_shop alone >/dev/null
  fill_wallets
  open_channel us shop 19735
  pay_now 90000
  get_paid 1000
}

admit_the_gateway() {
  sed -i '/^approvers/c approvers = ["admin", "gateway"]\ndaily_orders_sat = { gateway = 50000 }' /etc/holdfast/signer.toml
  sed -i '/^admin = /a gateway = "spend"' /etc/holdfast/node.toml
}

gateway_pays() {
  gateway /holdfast/v1/payments/invoice --header "Idempotency-Key: $(cat /proc/sys/kernel/random/uuid)" \
    --data "{\"invoice\": \"$(shop invoice create "$1" payout)\"}"
}

cap_holds() {
  await_channel
  refused daily_orders_sat gateway_pays 400000sat
  quietly gateway_pays 1000sat
}

upgrade_and_renew() {
  sha256sum /etc/holdfast/*.toml >/root/edited
  apt_get install "$here"/new/*.deb
  as_operator "$INIT --rotate certificates" "$INSTALL"
  cmp {/home/operator/holdfast-setup/localhost,/etc/holdfast}/node/replica-localhost.pem
  sha256sum --check --quiet /root/edited
  cap_holds
}

describe_everything() {
  cp -r /etc/holdfast/gateway ${DESCRIPTION%/*}/authority/
  chown -R operator ${DESCRIPTION%/*}/authority/gateway
  sed -i -e '1i gateways = ["localhost"]\nmonitor = "localhost"' -e '/^monitor =/d' $DESCRIPTION
  refused 'daily_orders_sat.gateway: 50000 -> unset' page install 'Files that you have edited'
  printf '[signer.daily_orders_sat]\ngateway = 50000\n' >>$DESCRIPTION
  page install 'Change a setting'
  grep -q max_daily_loss_sat /etc/holdfast/signer.toml
  cap_holds
}

raise_no_cap_by_accident() {
  sed -i 's/= 50000$/= 500000/' $DESCRIPTION
  refused 'may weaken' as_operator 'holdfast init' "$INSTALL"
  sed -i 's/= 500000$/= 50000/' $DESCRIPTION
  cap_holds
}

rotate_everything() {
  local what payer replica
  cp -r /home/operator/.config/holdfast /root/last-year
  replica=$(unit holdfast-node MainPID)
  : >/root/rounds
  while [ ! -e /root/rotated ]; do pay_now 100; get_paid 100; echo >>/root/rounds; done &
  payer=$!
  for what in certificates authority authority authority passphrase; do
    page operators 'Renew and rotate' 1 "s/certificates/$what/"
    another_round
  done
  refused differ cmp /etc/holdfast/signer/custody-file-passphrase /home/operator/holdfast-setup/authority/passphrase.*
  systemctl restart holdfast-signer
  another_round
  move_to_softhsm
  another_round
  echo 'a new PIN' | install -m 400 -o holdfast-signer /dev/stdin /tmp/pin
  signer change-secret --new-file /tmp/pin
  systemctl restart holdfast-signer
  another_round
  touch /root/rotated
  wait $payer
  echo "$(($(wc -l </root/rounds) * 2)) payments during the rotations, and none failed"
  expect_unit holdfast-node MainPID "$replica"
  cat /etc/holdfast/node/ca.pem >>/root/last-year/cli/ca.pem
  refused 'refused our certificate' holdfast --config /root/last-year/cli.toml info
  wait_for 'the reason' journalctl --unit holdfast-node --grep 'issued by another'
}

another_round() { wait_for 'more payments' has_rounds $(($(wc -l </root/rounds) + 2)); }
has_rounds() { (($(wc -l </root/rounds) >= $1)); }

move_to_softhsm() {
  as_operator 'sudo /usr/share/holdfast/pkcs11/softhsm/make-token.sh'
  sed -i '1i machine_files = ["/etc/holdfast/pin"]' $DESCRIPTION
  cat >>$DESCRIPTION <<END
[signer.custody]
backend = "pkcs11"
pkcs11 = { module = "/usr/lib/softhsm/libsofthsm2.so", token = "pkcs11:token=holdfast", pin_file = "/etc/holdfast/pin" }
END
  as_operator 'holdfast init' "$INSTALL --move-seed"
  rm /etc/holdfast/signer/custody-file-passphrase
  page install "Run a signer's command"
}

rotate_the_pinned_certificate() {
  cp /etc/holdfast/gateway/tls.cert /root/last-year/
  page operators 'Renew and rotate' 1 s/certificates/gateway/
  refused 'curl: (60)' gateway /v1/getinfo --cacert /root/last-year/tls.cert
  get_paid 100
}

survive_an_expired_certificate() {
  local ca=/home/operator/holdfast-setup/authority/ca installed=/etc/holdfast/node/replica-localhost.pem
  # The same certificate, as if init had issued it a year ago.
  openssl x509 -in $installed -x509toreq -key ${installed%.pem}.key -copy_extensions copy |
    openssl x509 -req -CA $ca.pem -CAkey $ca.key -copy_extensions copy -days 0 -out /root/expired.pem
  wait_for 'the certificate to expire' is_after $EPOCHSECONDS
  tee $installed "${ca%/ca}/issued/${installed##*/}" </root/expired.pem | sha256sum >"${installed%/*}/.${installed##*/}.sha256"
  refused failed systemctl restart holdfast-node
  refused 'expired certificate' us doctor
  page install 'Change a setting'
  pay
}

is_after() { ((EPOCHSECONDS > $1)); }

answer_a_theft() {
  page operators 'Pause signing'
  page operators 'A certificate was stolen' 2
  page operators 'Find out what happened'
  pay
}

# What is left: the shares, the operator's folder, and the exported list of channels.
lose_the_machine() {
  local node_id before
  node_id=$(us info --json | jq -r .node_id)
  before=$(us balance --json | jq .onchain_confirmed_sat)
  install -o operator /var/lib/holdfast-monitor/channels.json /home/operator/
  systemctl kill --signal KILL holdfast-{node,signer}
  systemctl stop holdfast-{monitor,gateway,node,signer}
  env --chdir=/ runuser -u postgres -- dropdb --force holdfast
  rm -r /etc/holdfast /var/lib/holdfast-{signer,monitor} /etc/systemd/system/holdfast-*.d

  as_operator 'sudo /usr/share/holdfast/pkcs11/softhsm/make-token.sh' "$INSTALL --no-keys"
  signer recover --expect-node-id "$node_id" --yes /tmp/shares/*
  as_operator "$INSTALL" 'holdfast recover --yes --channel-backup channels.json'
  wait_for "the channel's money" after_a_block holds ".onchain_confirmed_sat > $before + 880000" us balance
}

after_a_block() { mine 1 && "$@"; }

retire() {
  local address=bcrt1qrp33g0q5c5txsp9arysrx4k6zdkfs4nce4xj0gdcccefvpysxf3qzf4jry
  open_channel us shop 19735
  pay
  page operators 'Retire a node' 1
  confirm
  wait_for 'the close' after_a_block holds '.onchain_reserve_sat + .closing_sat == 0' us balance
  page operators 'Retire a node' 2
  confirm
  wait_for "the reserve's coins" after_a_block holds '.onchain_spendable_sat > 9999800000' us balance
  page operators 'Retire a node' 3 "s/.ADDRESS/$address/"
  confirm
  page operators 'Retire a node' 4
  # Two block rewards came in. The shop got about 110,000 sat, and the miners their fees.
  bitcoin scantxoutset "[\"start\", [\"addr($address)\"]]" | jq --exit-status '.total_amount | ., . > 99.9985'
}

main
