#!/usr/bin/env bash
# Installs what `holdfast init` has put into this folder, and starts it. You can run it again at any time: it never
# replaces keys, data or your edits, and keeps a numbered copy of each configuration that it changes.
#
# With --no-keys, a signer only gets its configuration, so that you can qualify a token, or import or restore a seed.
set -euo pipefail
cd "$(dirname "$(readlink -f "$0")")"

die() {
  echo "error: $*" >&2
  exit 1
}

[[ $# -eq 0 || $* == --no-keys ]] || die "the only option is --no-keys"
no_keys=${1:-}

need() { # need <package>
  [ "$EUID" -eq 0 ] || die "this installs a service: run it with sudo"
  [ -d /run/systemd/system ] || die "systemd is not running: start the programs yourself, with the .toml files here"
  [[ -x /usr/bin/$1 || $1 == holdfast-postgres && -d /usr/share/holdfast/postgres ]] ||
    die "the package $1 is missing: install it, and run this again"
}

as() { # as <user> <command>...
  (cd / && runuser --user "$1" -- "${@:2}")
}

setting() { # setting <file> <key>
  sed -nE "s/^\s*$2\s*=\s*(\"([^\"]*)\"|'([^']*)').*/\2\3/p" "$1"
}

# Beside each file is the checksum of what this script has installed. A file without one counts as edited.
record_of() { echo "${1%/*}/.${1##*/}.sha256"; }
# shellcheck disable=SC2094
record() { (umask 077 && sha256sum <"$1" >"$(record_of "$1")"); }
is_recorded() { # is_recorded <installed file> [<other content>]
  sha256sum <"${2:-$1}" | cmp -s - "$(record_of "$1")"
}

# Installs standard input, or prints why it does not. `update` replaces only an unedited file, `renew` any file if the input
# is new, and `hold` none. A program reads its certificate again when it changes, so each file is replaced at once.
place() { # place update|renew|hold <file> <mode> [<owner>]
  local file=$2 new=$2.from-init
  rm -f "$new"
  (umask 077 && cat >"$new")
  chmod "$3" "$new"
  [ -z "${4:-}" ] || chown "$4:" "$new"
  if [ ! -e "$file" ]; then
    mv --backup=numbered "$new" "$file"
  elif cmp -s "$new" "$file"; then
    rm "$new"
  elif is_recorded "$file" "$new"; then
    rm "$new"
    echo "kept $file: you have edited it, and this folder has nothing new for it"
    return
  elif [ "$1" = renew ] || { [ "$1" = update ] && is_recorded "$file"; }; then
    # A service's outdated secrets should not pile up.
    if [ -z "${4:-}" ] || ! is_recorded "$file"; then cp --force --preserve --backup=numbered "$file" "$file"; fi
    mv --force "$new" "$file"
  else
    echo "kept $file, so this folder's version is NOT in use: compare it with $new, copy what you want, and run this again"
    return
  fi
  record "$file"
}

# Writes as $writer, if that is set. The notes come last, where you see them.
put() {
  local note run=()
  [ -z "${writer:-}" ] || run=(as "$writer")
  note=$("${run[@]}" bash -euc "$(declare -f record_of record is_recorded place); place \"\$@\"" bash "$@")
  notes+=${note:+$note$'\n'}
}
notes='' writer=''
trap 'printf %s "$notes" >&2' EXIT

authorities() { sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' "$1"; }
trusts_us() { # trusts_us <program> <folder>
  [[ -e $2/$1/ca.pem && $(authorities "$2/$1/ca.pem") == *"$(authorities "$1/ca.pem")"* ]]
}

put_program() { # put_program <program> <folder> <configuration's mode> <other files' mode> [<their owner>]
  local file ca=$1/ca.pem authority=update certificate=hold secret=update
  if [[ -e $2/$ca && $(authorities "$ca") == "$(authorities "$2/$ca")" ]]; then
    # The authority's file only grows: by a line or more for each revoked certificate.
    (($(stat --format %s "$ca") + 20 > $(stat --dereference --format %s "$2/$ca"))) ||
      die "$2/$ca revokes more certificates than this folder's: run holdfast init again, and use its new folder"
    authority=renew
  fi
  put $authority "$2/$ca" "${@:4}" <"$ca"
  if trusts_us "$1" "$2"; then certificate=renew; fi
  put update "$2/$1.toml" "$3" <"$1.toml"
  # A new password may belong to a new user or server, which the kept configuration does not name.
  [ ! -e "$2/$1.toml.from-init" ] || secret=hold
  for file in "$1"/*; do
    case $file in
      "$ca") ;;
      *.pem | *.key) put $certificate "$2/$file" "${@:4}" <"$file" ;;
      *) put $secret "$2/$file" "${@:4}" <"$file" ;;
    esac
  done
}

configure() { # configure <program>
  local user=holdfast-$1 file=/etc/holdfast/$1.toml passphrase=$1/custody-file-passphrase
  if [ -e "$file" ] && ! grep -q '^# Written by .holdfast init' "$file" && ! trusts_us "$1" /etc/holdfast; then
    die "$file was written by hand, and this folder has another authority and other secrets: edit that file instead"
  fi
  if [[ -e $passphrase && -e /etc/holdfast/$passphrase ]] && ! cmp -s "$passphrase" "/etc/holdfast/$passphrase"; then
    if is_recorded "/etc/holdfast/$passphrase" || ! trusts_us "$1" /etc/holdfast; then
      die "/etc/holdfast/$passphrase differs from this folder's, and may be the only way to a seed: use the folder that set up this machine"
    fi
  fi
  [ -d /etc/holdfast ] || install -d -m 0755 /etc/holdfast
  [ -d "/etc/holdfast/$1" ] || install -d -m 0750 -g "$user" "/etc/holdfast/$1"
  previous=$(cat "$file" 2>/dev/null) || true
  put_program "$1" /etc/holdfast 0644 0400 "$user"
  install -d "/etc/systemd/system/$user.service.d"
  put update "/etc/systemd/system/$user.service.d/00-init.conf" 0644 <<END
# The secrets are in /etc/holdfast/$1.
[Service]
LoadCredential=
END
}

start() { # start <program>
  systemctl daemon-reload
  systemctl --quiet enable "holdfast-$1"
  if ! systemctl restart "holdfast-$1"; then
    journalctl --unit "holdfast-$1" --lines 10 --no-pager >&2
    if [[ -n $previous && $previous != "$(<"/etc/holdfast/$1.toml")" ]]; then
      echo "going back to the previous /etc/holdfast/$1.toml" >&2
      echo "$previous" >"/etc/holdfast/$1.toml"
      record "/etc/holdfast/$1.toml"
      systemctl restart "holdfast-$1" || true
    fi
    die "holdfast-$1 does not start: correct the description or your edits, and run holdfast init and this script again"
  fi
  echo "holdfast-$1 is running"
}

postgres() {
  need holdfast-postgres
  [ ! -e creates-guard ] || need holdfast-signer
  /usr/share/holdfast/postgres/setup.sh postgres
  [ -e creates-guard ] || return 0
  echo "waiting for the guard's database, which needs its other two machines too"
  until holdfast-postgres sql --command '' 2>/dev/null; do
    ((SECONDS < 1800)) || die "the guard's database has no primary: see 'holdfast-postgres status', and run this again"
    sleep 2
  done
  holdfast-signer guard schema | holdfast-postgres sql --quiet
}

signer() {
  need holdfast-signer
  configure signer
  local data
  data=$(setting /etc/holdfast/signer.toml data_dir)
  [ -n "$data" ] || data=$(setting signer.toml data_dir)
  [[ $data == /* ]] || data=/etc/holdfast/$data
  install -d -m 0700 -o holdfast-signer -g holdfast-signer "$data"
  if [ -n "$no_keys" ]; then
    echo "give the signer its keys with sudo -u holdfast-signer holdfast-signer, and run this again without --no-keys"
    exit
  elif [ -e "$data/node_id" ]; then
    echo "the keys exist already"
  elif [[ -e creates-keys && ! -e seed.sealed && ! -e $data/seed.sealed ]]; then
    local node_id
    node_id=$(as holdfast-signer holdfast-signer init) ||
      die "cannot create the keys. If the guard's database is still starting, run this again when it is complete." \
        "If this replaces a lost signer, copy seed.sealed from another signer into this folder"
    echo "created the keys of node $node_id"
    echo "back them up before they hold money: sudo -u holdfast-signer holdfast-signer backup --help"
  else
    local copy=''
    if [[ -e seed.sealed && ! -e $data/seed.sealed ]]; then
      copy=$data/seed.sealed
      install -m 0600 -o holdfast-signer -g holdfast-signer seed.sealed "$copy"
    fi
    if ! as holdfast-signer holdfast-signer join >/dev/null; then
      [ -z "$copy" ] || rm "$copy"
      die "this signer cannot join. If seed.sealed is missing or wrong, copy it from $data on another signer into this folder"
    fi
  fi
  start signer
}

node() {
  need holdfast-node
  local cookie used=/etc/holdfast/node.toml
  if [ ! -e $used ] || is_recorded $used; then used=node.toml; fi
  while read -r cookie; do
    [[ $cookie == /* ]] || cookie=/etc/holdfast/$cookie
    # The service cannot see home folders.
    if [[ $cookie =~ ^/(home|root|tmp)/ ]] || ! as holdfast-node test -r "$cookie"; then
      die "the service cannot read $cookie: give holdfast init an RPC user and a password file instead; or run bitcoind" \
        "outside /home with rpccookieperms=group, chmod g+x the cookie's folder, and add the user holdfast-node to its group"
    fi
  done < <(setting $used cookie_file)
  configure node
  if [ -e creates-database ]; then
    if ! compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null; then
      apt-get update --quiet && DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes postgresql
    fi
    systemctl start postgresql
    as postgres psql --no-psqlrc --quiet --set ON_ERROR_STOP=1 <<'END'
SELECT 'CREATE ROLE "holdfast-node" LOGIN' WHERE 'holdfast-node' NOT IN (SELECT rolname FROM pg_roles) \gexec
SELECT 'CREATE DATABASE holdfast OWNER "holdfast-node"' WHERE 'holdfast' NOT IN (SELECT datname FROM pg_database) \gexec
END
  fi
  start node
}

front() {
  need holdfast-front
  configure front
  start front
}

# For the user who called sudo. They write the files themselves, because the folder is theirs.
cli() {
  local user=${SUDO_USER:-$(id -un)} folder run=()
  folder=$(getent passwd "$user" | cut -d: -f6)/.config/holdfast
  [ "$user" = "$(id -un)" ] || { run=(as "$user") && writer=$user; }
  "${run[@]}" mkdir -p "$folder/cli"
  "${run[@]}" chmod 0700 "$folder" "$folder/cli"
  put_program cli "$folder" 0600 0600
  if [ -e node.toml ] && ! holdfast --config cli.toml --timeout 1m balance >/dev/null 2>&1; then
    echo "the node does not lead yet, perhaps because bitcoind is syncing: 'holdfast doctor' says why"
  fi
  echo "$user can now run: holdfast info"
}

[ ! -d postgres ] || postgres
[ ! -e signer.toml ] || signer
[ ! -e node.toml ] || node
[ ! -e front.toml ] || front
[ ! -e cli.toml ] || cli
