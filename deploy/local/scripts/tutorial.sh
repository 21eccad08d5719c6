#!/usr/bin/env bash
# Opens the shell in which docs/tutorial/getting-started.md runs: in a temporary folder, beside a bitcoind on regtest and a
# Postgres. When you leave the shell, the script stops everything and deletes the folder.
set -euo pipefail

cd "$(dirname "$0")/../../.."
built=$(realpath -m "${CARGO_TARGET_DIR:-target}/debug")
if [ ! -x "$built/holdfast" ] || ! bitcoind=$(deploy/local/scripts/bitcoind.sh --find); then
  echo "the programs are not built yet: run 'make bitcoind build' first" >&2
  exit 69
fi
postgres=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort --version-sort | tail -n 1)
PATH=$built:$(dirname "$bitcoind"):$postgres:$PATH
confinement=
if ! deploy/local/scripts/has.sh landlock; then
  echo "The tutorial's signers are NOT CONFINED, because this kernel lacks the Landlock of Linux 6.7." >&2
  confinement='signer.confinement.require = false'
fi

folder=$(mktemp --directory --tmpdir holdfast-tutorial.XXXXXX)
cd "$folder"
umask 077
mkdir -p btc db softhsm/tokens

# Postgres refuses to run as root.
as_owner=()
if [ "$(id -u)" -eq 0 ]; then
  as_owner=(setpriv --reuid postgres --regid postgres --clear-groups)
  chmod 711 .
  chown postgres db
fi

clean_up() {
  [ ! -e btc/regtest/bitcoind.pid ] || kill -KILL "$(cat btc/regtest/bitcoind.pid)" || true
  [ ! -e db/postmaster.pid ] || "${as_owner[@]}" pg_ctl --silent -D db --mode immediate stop || true
  rm -rf "$folder"
}
trap clean_up EXIT

if ! "$bitcoind" -regtest -datadir="$folder/btc" -listen=0 -dnsseed=0 -daemonwait >/dev/null; then
  tail -n 15 btc/regtest/debug.log >&2
  echo 'bitcoind does not start: if another one uses port 18443, stop that first' >&2
  exit 69
fi
"${as_owner[@]}" initdb -D db --username holdfast --auth trust --encoding UTF8 --locale C --no-sync >/dev/null
"${as_owner[@]}" pg_ctl --silent -D db --log db/log -o "-k '$folder/db' -c listen_addresses=''" start

echo "directories.tokendir = $folder/softhsm/tokens" >softhsm/softhsm2.conf
echo 123456 >pin

prepare_node() { # prepare_node <name> <further settings>
  createdb --host "$folder/db" --username holdfast "$1"
  cat >"$1.toml" <<END
network = "regtest"
signers = ["localhost"]
replicas = ["localhost"]

node.postgres = { host = "$folder/db", database = "$1", user = "holdfast", tls = "disable" }
node.bitcoind = { url = "127.0.0.1:18443", cookie_file = "$folder/btc/regtest/.cookie" }
signer.data_dir = "$folder/$1-keys"
$confinement
$2
END
}

prepare_node mine 'node.peers.listen = "127.0.0.1:9735"

gateways = ["localhost"]
gateway.replicas.endpoints = ["127.0.0.1:9736", "127.0.0.1:9746"]
signer.daily_orders_sat.gateway = 100000

[signer.custody]
backend = "pkcs11"
pkcs11 = { module = "/usr/lib/softhsm/libsofthsm2.so", token = "pkcs11:token=holdfast", pin_file = "pin" }'

prepare_node shop 'signer.listen = "127.0.0.1:9751"
signer.health_listen = "127.0.0.1:9752"
node.peers.listen = "127.0.0.1:9755"
node.api.listen = "127.0.0.1:9756"
node.health.listen = "127.0.0.1:9757"'

export SOFTHSM2_CONF=$folder/softhsm/softhsm2.conf
export HOLDFAST_CONFIG=$folder/mine/localhost/cli.toml
export HOLDFAST_ENDPOINTS=127.0.0.1:9736,127.0.0.1:9746

# The token and the databases are deleted next, so no program needs a graceful stop.
cat >bashrc <<'END'
PS1='tutorial$ '
unset HISTFILE
trap '{ kill -KILL $(jobs -p); wait; } 2>/dev/null' EXIT
END
echo "bitcoind and Postgres are running in $folder; 'exit' stops everything, and deletes that folder"
bash --rcfile bashrc -i
