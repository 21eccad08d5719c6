#!/usr/bin/env bash
# system.sh build|lint|fuzz|demo|bench|test|test-rest|sealed
#
# Installs the Debian packages that this `make` target needs and that are missing. Lists them first, and asks if there is a
# terminal. Stops the services that Debian starts with them. If no package is missing, it does nothing.
# Outside CI, `test` and `test-rest` go on without a package that only some tests need.
set -euo pipefail

scripts=$(dirname "$0")
packages=() reasons=() essential=() is_optional=

need() { # need <package> <what for>
  if [[ " ${packages[*]} " == *" $1 "* ]] || "$scripts/has.sh" "$1"; then return; fi
  packages+=("$1") reasons+=("$2")
  [ -n "$is_optional" ] || essential+=("$1")
}

give_up() { # give_up <exit code> <why>
  echo "$2" >&2
  for package in "${essential[@]}"; do
    "$scripts/has.sh" "$package" || { echo "'make $purpose' cannot run without $package" >&2; exit "$1"; }
  done
  echo 'going on: the tests that need a missing package will be skipped' >&2
  exit 0
}

to_build() {
  local found oldest
  oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$scripts/../../../Cargo.toml")
  found=$(MAKEFLAGS='' ${CARGO:-cargo} --version) || { echo 'cargo does not run: install Rust, for example with rustup' >&2; exit 69; }
  if ! printf '%s\n' "cargo $oldest" "$found" | sort --version-sort --check=quiet; then
    echo "$found is too old: install Rust $oldest or newer with rustup, or run 'rustup update'" >&2
    exit 69
  fi
  need g++ 'compiles the C and C++ parts of dependencies'
}

to_lint() {
  to_build
  need shellcheck 'checks the shell scripts'
  need prometheus 'checks metrics, alerts and dashboards'
  to_fetch 'actionlint, cargo-deny and p11-kit'
}

to_fetch() { for package in curl unzip zstd; do need "$package" "fetches $1"; done; }

to_fuzz() {
  to_build
  need afl++ 'the fuzzer'
}

to_demo() {
  to_build
  need util-linux 'ends each program with the process that has started it'
  need perl 'asks the kernel whether it can confine the signer'
  need postgresql "stores the node's state"
  need softhsm2 "holds the node's keys, in place of a hardware token"
  if ! "$scripts/bitcoind.sh" --find >/dev/null; then
    [ -z "${HOLDFAST_BITCOIND:-}" ] || exit 72
    local for='builds bitcoind, which is not on PATH'
    if "$scripts/has.sh" g++ && ! "$scripts/compiler.sh" &>/dev/null; then need g++-12 "$for; CXX may name a newer one"; fi
    need cmake "$for"
    need ninja-build "$for"
    need pkg-config "$for"
    need libboost-dev "$for"
    need libevent-dev "$for"
  fi
}

to_bench() { to_demo; }

to_test() {
  to_demo
  need procps 'freezes and kills Postgres'
  [ -n "${CI:-}" ] || is_optional=yes
  to_fetch 'cargo-nextest, which runs the tests'
  need bsdutils 'gives a command a terminal'
  need gdb "dumps the signer's memory, to search it for keys"
  need openssl "issues and checks the certificates of Postgres' machines"
  need strace 'shows what the confinement denies'
}

to_test_rest() {
  need git 'runs the checks for a release in a scratch repository'
  to_test
  to_lint
  need prometheus-alertmanager "gets a drill's test alert"
  need microsocks 'a SOCKS5 proxy between the node and its peers'
  need tor 'runs a private Tor network on this machine'
  need haproxy 'spreads peers over fronts, and forwards an onion service'
  need pgbouncer 'a connection pooler, which the node must refuse'
  need etcd-server "elects Postgres' primary"
  need etcd-client 'replaces a member of etcd'
  need pgbackrest 'archives and restores Postgres'
  need npm 'installs ln-service, a client of the gateway'
  need python3-electrum 'a cold wallet that funds channels'
  need python3-venv 'installs Patroni, LNbits and Nutshell'
  need p11-kit 'serves a token from another process'
  need iproute2 'gives each part a network that a test can cut'
  need libfaketime "shifts one program's clock"
  need swtpm "a sealed signer's TPM, in software"
  need tpm2-tools 'asks that TPM for quotes'
  need age "encrypts a sealed signer's shares"
  need jq "reads a sealed signer's TPM policy"
  need dnsmasq-base 'gives a sealed signer its address'
  need systemd 'asks for that address'
  need chromium 'shows the status page'
}

to_sealed() {
  to_build
  need mmdebstrap "installs Debian 13 into a sealed signer's image"
}

purpose=${1:-}
case $purpose in
  build | lint | fuzz | demo | bench | test | test-rest | sealed) "to_${purpose/-/_}" ;;
  *) echo "usage: system.sh build|lint|fuzz|demo|bench|test|test-rest|sealed" >&2; exit 64 ;;
esac
[ ${#packages[@]} -gt 0 ] || exit 0

echo "'make $purpose' needs these Debian packages:" >&2
for i in "${!packages[@]}"; do printf '  %-24s %s\n' "${packages[i]}" "${reasons[i]}" >&2; done

install=(apt-get install --no-install-recommends)
by_hand="to install them yourself, run this as root: ${install[*]} ${packages[*]}"
command -v apt-get >/dev/null || give_up 69 "there is no apt-get here: install your system's packages of these programs"
as_root=()
if [ "$(id -u)" -ne 0 ]; then
  command -v sudo >/dev/null || give_up 77 "you are not root, and there is no sudo; $by_hand"
  as_root=(sudo)
  [ -z "${http_proxy:-}${https_proxy:-}" ] || as_root+=('--preserve-env=http_proxy,https_proxy,no_proxy')
fi
if [ -t 0 ] && [ -z "${CI:-}" ]; then
  read -r -p "Install them now${as_root:+ with sudo}? [Y/n] " answer
  case $answer in [nN]*) give_up 77 "$by_hand" ;; esac
fi
"${as_root[@]}" true || give_up 77 "sudo has refused; $by_hand"
# This also fails for a repository from which we need nothing.
"${as_root[@]}" apt-get update --quiet >&2 || echo 'going on with the package lists that apt-get has' >&2

# apt-get refuses all packages if one is unknown, or conflicts with one that is installed.
is_installable() { "${install[@]}" --no-remove --simulate "$@" &>/dev/null; }
available=() failed=()
if is_installable "${packages[@]}"; then
  available=("${packages[@]}")
else
  for package in "${packages[@]}"; do
    if is_installable "${available[@]}" "$package"; then available+=("$package"); else failed+=("$package"); fi
  done
fi

case " ${packages[*]} " in *' postgresql '*)
  # Debian's package creates a database cluster and starts it. The demo and the tests create their own.
  conf=/etc/postgresql-common/createcluster.d
  trap '"${as_root[@]}" rm -f $conf/holdfast.conf; "${as_root[@]}" rmdir $conf 2>/dev/null || true' EXIT
  "${as_root[@]}" mkdir -p $conf
  echo 'create_main_cluster = false' | "${as_root[@]}" tee $conf/holdfast.conf >/dev/null
esac
"${as_root[@]}" env DEBIAN_FRONTEND=noninteractive "${install[@]}" --no-remove --yes "${available[@]}" >&2 ||
  failed+=("${available[@]}")
# Debian starts these services when it installs them. The tests start their own.
for package in tor haproxy pgbouncer prometheus prometheus-alertmanager etcd-server; do
  service=${package%-server}
  case " ${available[*]} " in *" $package "*)
    "${as_root[@]}" service "$service" stop >&2 || true
    "${as_root[@]}" update-rc.d "$service" disable >&2 || true
  esac
done
# Only now can we tell whether this system's default compiler is new enough.
if [[ " ${available[*]} " == *' g++ '* ]] && "$scripts/has.sh" g++ && ! "$scripts/compiler.sh" &>/dev/null; then "$0" "$purpose"; fi
[ ${#failed[@]} -eq 0 ] || give_up 69 "apt-get cannot install everything; to see why, run this as root: ${install[*]} ${failed[*]}"
