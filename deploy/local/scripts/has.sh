#!/usr/bin/env bash
# has.sh NAME: succeeds if this machine has that tool or ability, and prints nothing. It tries each ability, because neither a
# version nor a user id tells what a container forbids. A name that is not listed here is a program on PATH.
set -euo pipefail
exec </dev/null &>/dev/null

scripts=$(dirname "$0")
PATH+=:/usr/sbin:/sbin

programs() { for program; do command -v "$program" || return; done; }
header() { c++ -E -x c++ - <<<"#include <$1>"; }
find_browser() { programs chromium || programs chromium-browser || programs google-chrome; }

case $1 in
  # Tools have the names of Debian's packages.
  age) programs age age-keygen ;;
  bsdutils) programs script ;;
  chromium) find_browser ;;
  dnsmasq-base) programs dnsmasq ;;
  etcd-client) programs etcdctl ;;
  etcd-server) programs etcd ;;
  g++) programs cc c++ ;;
  iproute2) programs ip ;;
  libboost-dev) header boost/version.hpp ;;
  libevent-dev) header event2/event.h ;;
  libfaketime) [ "$(FAKETIME='@2000-06-01 00:00:00' LD_PRELOAD="/usr/\$LIB/faketime/libfaketimeMT.so.1" date +%Y)" = 2000 ] ;;
  ninja-build) programs ninja ;;
  npm) programs npm node ;;
  postgresql) "$0" debian-postgres || programs initdb postgres ;;
  procps) type -P kill ;;
  prometheus) programs prometheus promtool ;;
  python3-electrum) /usr/bin/python3 -c 'import importlib.util as util; assert util.find_spec("electrum")' ;;
  python3-venv) python3 -c 'import ensurepip' && PATH=/usr/bin:$PATH python3 -c 'import ensurepip' ;;
  softhsm2) programs softhsm2-util && "$scripts/softhsm.sh" ;;
  systemd) [ -x /lib/systemd/systemd-networkd ] ;;
  tor) programs tor tor-gencert ;;
  tpm2-tools) programs tpm2_quote ;;
  util-linux) programs flock prlimit setpriv ;;

  # The python3 on PATH must be this version or newer. Debian's is older.
  python3.15) python3 -c 'import sys; sys.exit(sys.version_info < (3, 15))' ;;

  # `make tools` installs these.
  balanceofsatoshis | lightning | ln-service) "$scripts/npm.sh" "$1" --find ;;
  example-python) "$scripts/example.sh" python --find ;;
  grpc | lnbits | nutshell) "$scripts/python.sh" "$1" --find ;;
  moto | patroni) "$scripts/$1.sh" --find ;;
  p11-kit-server) "$scripts/p11-kit.sh" ;;
  vault) programs curl && "$scripts/vault.sh" ;;

  # System call 444 returns Landlock's version. The signer needs the rules for TCP, which came with version 4.
  landlock) perl -e 'exit(syscall(444, 0, 0, 1) < 4)' ;;
  user-namespaces) unshare --map-root-user --mount mount -t tmpfs tmpfs /etc ;;
  pid-namespaces)
    # The tests use a user namespace only for users other than root.
    if [ "$EUID" -eq 0 ]; then user=(); else user=(--map-current-user); fi
    unshare "${user[@]}" --pid --ipc --mount-proc --kill-child true
    ;;
  network-namespaces)
    unshare --net --mount sh -c 'ip link add one type veth peer name two && echo 1 >/proc/sys/net/ipv4/conf/one/route_localnet'
    ;;
  ptrace)
    # Our programs are not dumpable, so their memory is as closed as that of another user's process.
    read -r child < <(exec setpriv --reuid 65534 sh -c 'echo $$; exec sleep 10')
    trap 'kill "$child"' EXIT
    : <"/proc/$child/mem"
    ;;
  tracing) strace true ;;
  setpcap) setpriv --bounding-set=-ipc_lock true ;;
  debian-postgres) compgen -G '/usr/lib/postgresql/*/bin/initdb' ;;
  browser)
    # A snap has a /tmp of its own, so a test would not find its pictures.
    folder=$(mktemp --directory)
    trap 'rm -rf "$folder" || true' EXIT
    timeout 60 "$(find_browser)" --headless --no-sandbox --disable-gpu --disable-background-networking \
      --user-data-dir="$folder" --screenshot="$folder/page.png" about:blank
    [ -s "$folder/page.png" ]
    ;;
  *) programs "$1" ;;
esac
