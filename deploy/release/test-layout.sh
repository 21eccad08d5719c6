#!/usr/bin/env bash
# test-layout.sh PROGRAMS [short]: follows docs/how-to/high-availability.md on regtest, with a container for each machine.
# Needs root. With `short`, it ends once each machine has been lost.
# The operator's computer, the desk, also has the miner, a peer, the Alertmanager, and the bridge that joins the containers.
set -Eeuo pipefail
shopt -s inherit_errexit
here=$(dirname "$(readlink -f "$0")")
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$here/common.sh"
# shellcheck source-path=SCRIPTDIR source=test/container.sh
. "$here/test/container.sh"

readonly HOSTS=(desk {replica-{a,b},{db,guard}-3,{signer,shop,front}-{1,2}}.example)
readonly NETWORK=192.0.2
declare -A inits nspawns cgroups
# The monitor watches six programs, and its own export.
targets=7

main() {
  [[ $# -eq 1 || ($# -eq 2 && $2 == short) ]] ||
    die 64 "pass the folder of the five programs, and perhaps 'short': test-layout.sh target/debug"
  need_containers
  programs=$1 work=$(mktemp -d /var/tmp/holdfast-layout.XXXXXX)
  trap clean_up EXIT
  local step began steps=(create_image boot_all start_neighbours follow_the_page get_paid_and_pay doctor_finds_no_risk
    lose_each_machine)
  [ $# -eq 2 ] || steps+=(add_fronts rotate_on_every_machine stop_the_gateways databases_accept_only_new_certificates
    new_connections_work an_alert_arrives a_drill_passes)
  for step in "${steps[@]}"; do
    began=$SECONDS
    "$step"
    echo "ok: ${step//_/ }, in $((SECONDS - began)) s"
  done
}

create_image() {
  local i
  "$here/debs.sh" --uncompressed "$programs" "$work/packages" >/dev/null &
  create_machine
  wait $!
  mv "$work/packages" "$machine/opt/test"
  cp "$here"/{common.sh,test/*.sh} "$machine/opt/test/"
  cp -r "$repository/docs/how-to" "$machine/opt/test/"
  # PAM cannot set a login's audit id in a container.
  echo 'UsePAM no' >"$machine/etc/ssh/sshd_config.d/test.conf"
  echo 'StrictHostKeyChecking accept-new' >"$machine/etc/ssh/ssh_config.d/test.conf"
  install_bitcoind
  rm "$machine"/etc/systemd/system/timers.target.wants/*
  for i in "${!HOSTS[@]}"; do echo "$NETWORK.$((i + 1)) ${HOSTS[i]}"; done >>"$machine/etc/hosts"
  echo "$NETWORK.1 alertmanager.example" >>"$machine/etc/hosts"
}

boot_all() {
  local i host
  for i in "${!HOSTS[@]}"; do
    host=${HOSTS[i]} machine=$work/${HOSTS[i]} init=''
    mkdir -p "$machine"{,.changes,.work} "$work/archive"
    # No machine loses power, so none has to wait for the disk that they all share.
    mount -t overlay -o "volatile,lowerdir=$work/machine,upperdir=$machine.changes,workdir=$machine.work" overlay "$machine"
    echo "$host" >"$machine/etc/hostname"
    boot_machine --bind "$work/archive:/mnt/archive"
    inits[$host]=$init nspawns[$host]=$nspawn cgroups[$host]=${cgroup:-}
    if [ "$host" = desk ]; then
      inside ip link add eth0 address 02:00:00:00:00:01 type bridge
    else
      ip link add "port$i" netns "${inits[desk]}" type veth peer name eth0 netns "$init"
      on desk ip link set "port$i" master eth0 up
    fi
    inside ip address add "$NETWORK.$((i + 1))/24" dev eth0
    inside ip link set eth0 up
    init='' nspawn='' cgroup=''
  done
}

start_neighbours() {
  local host
  on desk prepare_machine
  on desk systemctl --quiet mask prometheus-alertmanager.service
  on desk apt_get install postgresql prometheus-alertmanager
  on desk systemd-run --quiet prometheus-alertmanager --cluster.listen-address=
  for host in {replica-a,replica-b,signer-1,signer-2}.example; do
    copy desk /srv/bitcoind/bitcoin.conf "$host" /srv
    on "$host" systemd-run --quiet bitcoind -regtest -datadir=/srv -connect=$NETWORK.1 \
      -rpcport=38332 -rpcbind=0.0.0.0 -rpcallowip=$NETWORK.0/24
  done
  on desk eval 'apt_get install /opt/test/holdfast{,-node,-signer}_*.deb'
  on desk systemctl start postgresql
  on desk start_shop alone >/dev/null
}

follow_the_page() {
  local host
  on desk as_operator "mkdir .ssh && ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519" 'ln -s /opt/test/*.deb .' \
    "sed 's/^/holdfast:/' bitcoind.password >watchtower.login"
  for host in "${HOSTS[@]:1}"; do
    install -D -m 600 "$work/desk/home/operator/.ssh/id_ed25519.pub" "$work/$host/root/.ssh/authorized_keys"
  done
  on desk block toml high-availability '1. Describe the machines' | install -m 644 /dev/stdin "$work/desk/home/operator/machines.toml"
  follow '2. Send each machine its folder'
  # To save time, only one machine installs Patroni with pip.
  for host in {replica-b,signer-{1,2},{db,guard}-3}.example; do
    mkdir "$work/$host/opt/holdfast-postgres"
    ln -s /opt/mirror/patroni "$work/$host/opt/holdfast-postgres/"
  done
  follow '3. Start the databases'
  follow '4. Create the keys'
  follow '4. Create the keys' 2
  follow '5. Start the rest'
  follow '5. Start the rest' 2
  [ "$(on db-3.example busctl get-property org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager RemoveIPC)" = 'b false' ]
}

follow() { # follow <heading> [<number of the block>]
  on desk quietly page high-availability "$@" </dev/null
  echo "followed: $1"
}

# As docs/how-to/install.md says: in the order that init prints, with the commands that it names.
install_everywhere() { # install_everywhere <options of init>
  local plan folder commands name host user place
  plan=$(on desk as_operator "holdfast init machines.toml --json $1" | jq -r '.machines[] | .folder + " " + (.commands | join(" && "))')
  while read -r -u 3 folder commands; do
    name=${folder##*/} host=${folder##*/} user=root place=/srv/${folder##*/}
    # The desk is Ann's computer.
    [ "$name" != operator-ben ] || continue
    [[ $name != operator-* ]] || host=desk user=operator
    copy desk "/home/operator/$folder" "$host" /srv
    on "$host" quietly runuser --login "$user" --command "cd $place && ln -s /opt/test/*.deb . && $commands"
    on "$host" rm -r "$place"
    echo "installed $name"
  done 3<<<"$plan"
}

get_paid_and_pay() {
  on desk fill_wallets "$(on signer-1.example signer reserve address)"
  on desk open_channel us shop 19735 $NETWORK.1
  on desk pay_now 300000
  on shop-1.example holdfast-gateway token new shop --role invoice --for curl >"$work/desk/home/operator/shop.curl"
  copy shop-1.example /etc/holdfast/gateway/tls.cert desk /etc/holdfast/gateway
  pay_both_ways
}

pay_both_ways() { on desk eval "pay; GATEWAY=https://${gateway:-shop-1}.example:9740 get_paid 5000"; }

doctor_finds_no_risk() {
  on shop-1.example monitor_watches "$targets"
  copy shop-1.example /var/lib/holdfast-monitor/channels.json desk /srv
  on desk wait_for 'no risk' holds 'all(.findings[]; .severity == "note")' us doctor --channel-backup /srv/channels.json
  # Most missing protections are only notes.
  on desk quietly holds 'all(.findings[].check; test("unbounded|unlimited|unset|^operator-roles$|^watchtower$") | not)' us doctor
  on desk us doctor --channel-backup /srv/channels.json
}

# The machines of one round have no role in common, so losing them together is only harder.
lose_each_machine() {
  pay_without shop-2 replica-a signer-1 shop-1
  pay_without shop-1 replica-b signer-2 shop-2
  pay_without shop-1 db-3 guard-3
}

pay_without() { # pay_without <gateway to use> <machine>...
  local name gateway=$1 began=$SECONDS
  for name in "${@:2}"; do on "$name.example" ip link set eth0 down; done
  wait_for "payments without ${*:2}" pay_both_ways
  echo "paid both ways $((SECONDS - began)) seconds after losing ${*:2}"
  for name in "${@:2}"; do on "$name.example" ip link set eth0 up; done
  doctor_finds_no_risk >/dev/null
}

add_fronts() {
  on desk sed -i '1i fronts = ["front-1.example", "front-2.example"]' /home/operator/machines.toml
  install_everywhere ''
  targets=$((targets + 2))
  doctor_finds_no_risk
  pay_both_ways
}

rotate_on_every_machine() {
  local payer host what log began=$EPOCHSECONDS
  for host in {db,guard}-3.example; do copy "$host" /etc/holdfast-postgres/etcd "$host" /srv/last-year; done
  while [ ! -e "$work/rotated" ]; do pay_both_ways; echo >>"$work/rounds"; done &
  payer=$!
  for what in authority,passwords authority authority,certificates; do install_everywhere "--rotate $what"; done
  touch "$work/rotated"
  wait $payer
  echo "$(($(wc -l <"$work/rounds") * 2)) payments during the rotations, and none failed"
  for host in {replica-{a,b},signer-{1,2},{db,guard}-3}.example; do
    log=$(on "$host" journalctl --unit holdfast-patroni --since "@$began")
    [[ $log == *'no action'* && $log != *'Demoting self'* ]] || die 1 "the rotations have disturbed Patroni on $host: $log"
  done
}

# The alert's rule waits for two minutes, which the next steps use.
stop_the_gateways() {
  ! alertmanager_has HoldfastNoGateway || die 1 'HoldfastNoGateway fires while the gateways run'
  gateways stop
}

databases_accept_only_new_certificates() {
  local server port
  for server in {replica-{a,b},signer-{1,2},{db,guard}-3}.example; do
    for port in 5432 8008 2379 2380; do
      call_database "$server" $port /etc/holdfast-postgres >/dev/null
      ! call_database "$server" $port /srv/last-year &>/dev/null || die 1 "$server:$port accepts the old authority"
    done
  done
}

call_database() { # call_database <server> <port> <folder on the cluster's third machine>
  local client=guard-3.example own=$3/etcd/machine ca=/etc/holdfast-postgres/ca.pem
  [[ $1 =~ ^(signer|guard) ]] || client=db-3.example
  if [ "$2" = 5432 ]; then
    on "$client" psql -c 'SELECT 1' "host=$1 user=postgres sslmode=verify-full sslrootcert=$ca sslcert=$own.pem sslkey=$own.key"
  else
    on "$client" curl --http1.1 --silent --show-error --cacert $ca --cert "$own.pem" --key "$own.key" "https://$1:$2/version"
  fi
}

# Open connections have outlasted the rotation, so only new ones show that the new secrets work.
new_connections_work() {
  local host
  for host in {db,guard}-3.example; do
    on "$host" holdfast-postgres switchover | grep 'Successfully switched over'
    pay_without_gateway
  done
  on signer-2.example systemctl restart holdfast-signer
  on desk us leader handover
  pay_without_gateway
}

pay_without_gateway() {
  on desk pay
  on desk quietly holds '.status == "succeeded"' shop pay "$(on desk us invoice create 5000sat coffee)"
}

an_alert_arrives() { PATIENCE=240 wait_for 'the alert' alertmanager_has HoldfastNoGateway; }

a_drill_passes() {
  gateways start
  doctor_finds_no_risk
  on desk us drill --alertmanager alertmanager.example:9093 --channel-backup /srv/channels.json
  alertmanager_has HoldfastDrill
  pay_both_ways
}

gateways() { on shop-1.example systemctl "$1" holdfast-gateway && on shop-2.example systemctl "$1" holdfast-gateway; }

alertmanager_has() { on desk amtool --alertmanager.url=http://127.0.0.1:9093 alert query "$1" | grep "$1"; }

on() { # on <host> <command, or function of test/operator.sh>...
  # shellcheck disable=SC2016
  init=${inits[$1]} inside bash -euo pipefail -O inherit_errexit \
    -c 'for part in common neighbours operator; do . /opt/test/$part.sh; done; "$@"' "$@"
}

copy() { mkdir -p "$work/$3$4" && cp -a "$work/$1$2" "$work/$3$4/"; } # copy <host> <path> <other host> <folder>

clean_up() {
  local status=$? host
  stop_machine
  for host in "${!inits[@]}"; do
    ((status == 0)) || on "$host" journalctl --quiet --no-pager --lines 8 --unit 'holdfast-*' >&2 || true
    init=${inits[$host]} nspawn=${nspawns[$host]} cgroup=${cgroups[$host]} stop_machine
  done
  for host in "${HOSTS[@]}"; do ! mountpoint --quiet "$work/$host" || umount "$work/$host"; done
  rm -rf --one-file-system "$work"
}

main "$@"
