#!/usr/bin/env bash
# system.sh build|lint|fuzz|demo|bench|test|sealed
#
# Installs the Debian packages that this `make` target needs and that are missing. Lists them first, and asks if there is a
# terminal. Stops the services that Debian starts with them. If no package is missing, it does nothing.
set -euo pipefail

scripts=$(dirname "$0")
packages=() reasons=()
missing() { # missing <package> <what for>
  case " ${packages[*]} " in *" $1 "*) ;; *) packages+=("$1") reasons+=("$2") ;; esac
}

need() { # need <package> <what for> <program or file>...
  local package=$1 reason=$2 thing; shift 2
  for thing in "$@"; do
    case $thing in
      /*) compgen -G "$thing" >/dev/null && continue ;;
      *) command -v "$thing" >/dev/null && continue ;;
    esac
    missing "$package" "$reason"
    return
  done
}

to_build() {
  need g++ 'compiles the C and C++ parts of dependencies' c++
}

to_lint() {
  to_build
  need shellcheck 'checks the shell scripts' shellcheck
  need prometheus 'checks metrics, alerts and dashboards' prometheus promtool
  python3 -c 'import ensurepip' 2>/dev/null || missing python3-venv 'installs ruff and mypy'
  local fetch='fetches actionlint, cargo-deny, cargo-nextest and p11-kit'
  need curl "$fetch" curl
  need unzip "$fetch" unzip
  need zstd "$fetch" zstd
}

to_fuzz() {
  to_build
  need afl++ 'the fuzzer' afl-fuzz
}

to_demo() {
  to_build
  need postgresql "stores the node's state" '/usr/lib/postgresql/*/bin/initdb'
  need softhsm2 "holds the node's keys, in place of a hardware token" softhsm2-util '/usr/lib/softhsm/libsofthsm2.so'
  if ! "$scripts/bitcoind.sh" --find >/dev/null; then
    local for='builds bitcoind, which is not on PATH'
    need cmake "$for" cmake
    need ninja-build "$for" ninja
    need pkg-config "$for" pkg-config
    need libboost-dev "$for" /usr/include/boost/version.hpp
    need libevent-dev "$for" /usr/include/event2/event.h
  fi
}

to_bench() {
  to_demo
  if ! python3 -c 'import ensurepip' 2>/dev/null; then
    missing python3-venv 'installs moto, which simulates AWS'
  fi
}

to_test() {
  to_lint
  to_bench
  need prometheus-alertmanager "gets a drill's test alert" prometheus-alertmanager
  need gdb "dumps the signer's memory, to search it for keys" gdb
  need microsocks 'a SOCKS5 proxy between the node and its peers' microsocks
  need tor 'runs a private Tor network on this machine' tor tor-gencert
  need haproxy 'spreads peers over fronts, and forwards an onion service' /usr/sbin/haproxy
  need pgbouncer 'a connection pooler, which the node must refuse' /usr/sbin/pgbouncer
  need etcd-server "elects Postgres' primary" /usr/bin/etcd
  need etcd-client 'replaces a member of etcd' etcdctl
  need pgbackrest 'archives and restores Postgres' pgbackrest
  need openssl "issues the certificates of Postgres' machines" openssl
  need python3-venv 'installs Patroni, which runs Postgres' '/usr/lib/python3*/ensurepip/__init__.py'
  need npm 'installs ln-service, a client of the gateway' npm node
  need python3-electrum 'a cold wallet that funds channels' /usr/lib/python3/dist-packages/electrum/__init__.py
  need strace 'shows what the confinement denies' strace
  need p11-kit 'serves a token from another process' p11-kit
  need iproute2 'gives each part a network that a test can cut' ip
  need libfaketime "shifts one program's clock" '/usr/lib/*/faketime/libfaketimeMT.so.1'
  need swtpm "a sealed signer's TPM, in software" swtpm
  need tpm2-tools 'asks that TPM for quotes' tpm2_quote
  need age "encrypts a sealed signer's shares" age age-keygen
  need jq "reads a sealed signer's TPM policy" jq
  need dnsmasq-base 'gives a sealed signer its address' /usr/sbin/dnsmasq
  need systemd 'asks for that address' /lib/systemd/systemd-networkd
  need chromium 'shows the status page' chromium
}

to_sealed() {
  to_build
  need mmdebstrap "installs Debian 13 into a sealed signer's image" mmdebstrap
}

purpose=${1:-}
case $purpose in
  build | lint | fuzz | demo | bench | test | sealed) "to_$purpose" ;;
  *) echo "usage: system.sh build|lint|fuzz|demo|bench|test|sealed" >&2; exit 64 ;;
esac
[ ${#packages[@]} -gt 0 ] || exit 0

echo "'make $purpose' needs these Debian packages:" >&2
for i in "${!packages[@]}"; do printf '  %-14s %s\n' "${packages[i]}" "${reasons[i]}" >&2; done

install=(apt-get install --no-install-recommends "${packages[@]}")
by_hand="to install them yourself, run this as root: ${install[*]}"
if ! command -v apt-get >/dev/null; then
  echo "there is no apt-get here: install these programs in another way, and run this again" >&2
  exit 69
fi
as_root=()
if [ "$(id -u)" -ne 0 ]; then
  command -v sudo >/dev/null || { echo "you are not root, and there is no sudo; $by_hand" >&2; exit 77; }
  as_root=(sudo)
fi
if [ -t 0 ] && [ -z "${CI:-}" ]; then
  read -r -p "Install them now${as_root:+ with sudo}? [Y/n] " answer
  case $answer in [nN]*) echo "$by_hand" >&2; exit 77 ;; esac
fi

case " ${packages[*]} " in *' postgresql '*)
  # Debian's package creates a database cluster and starts it. The demo and the tests create their own.
  conf=/etc/postgresql-common/createcluster.d
  trap '"${as_root[@]}" rm -f $conf/holdfast.conf; "${as_root[@]}" rmdir $conf 2>/dev/null || true' EXIT
  "${as_root[@]}" mkdir -p $conf
  echo 'create_main_cluster = false' | "${as_root[@]}" tee $conf/holdfast.conf >/dev/null
esac
"${as_root[@]}" apt-get update --quiet >&2
"${as_root[@]}" env DEBIAN_FRONTEND=noninteractive "${install[@]}" --yes >&2
# Debian starts these services when it installs them. The tests start their own.
for package in tor haproxy pgbouncer prometheus prometheus-alertmanager etcd-server; do
  service=${package%-server}
  case " ${packages[*]} " in *" $package "*)
    "${as_root[@]}" service "$service" stop >&2 || true
    "${as_root[@]}" update-rc.d "$service" disable >&2 || true
  esac
done
