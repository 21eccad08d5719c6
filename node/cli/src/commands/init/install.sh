#!/usr/bin/env bash
# Installs what `holdfast init` has put into this folder, and starts it. You can run it again at any time: it never
# replaces keys, data or your edits, and keeps a numbered copy of each configuration that it changes.
set -euo pipefail
cd "$(dirname "$(readlink -f "$0")")"

die() {
  echo "error: $*" >&2
  exit 1
}

usage() {
  cat <<'END'
usage: install.sh [OPTIONS]

  --dry-run       only show what would change
  --allow-weaker  also make changes that may weaken a protection
  --restart       also restart services whose settings are the same, which ends their open connections,
                  and accept a folder that skips a step of the CA's rotation
  --no-keys       only configure a signer, so that you can qualify a token, or import or recover a seed
  --move-seed     move a signer's seed to the custody that machines.toml now names
  --only-database only set up this machine's Postgres, because its programs need the whole cluster
END
}

# shellcheck source-path=SCRIPTDIR source=install/files.sh
. install/files.sh
# shellcheck source-path=SCRIPTDIR source=install/signer.sh
. install/signer.sh

main() {
  local option service services=()
  weaker=()
  for option; do
    case $option in
      --dry-run | --allow-weaker | --restart | --no-keys | --move-seed | --only-database) ;;
      -h | --help) usage; exit ;;
      *) die "unknown option $option: see --help" ;;
    esac
  done
  options=" $* " operator=${SUDO_USER:-$(id -un)}
  operator_folder=$(getent passwd "$operator" | cut -d: -f6)/.config/holdfast

  # Nothing changes until every part has passed its review.
  [ ! -d postgres ] || review_postgres
  if has_option --only-database; then
    [ -d postgres ] || die "this machine is in neither [database] nor [guard]: leave out --only-database"
    has_option --dry-run || install_postgres
    return
  fi
  for service in signer node front gateway monitor; do
    [ -e "$service.toml" ] || continue
    services+=("$service")
    review_service "$service"
  done
  [ ! -e cli.toml ] || review_program cli "$operator_folder"
  if [ ${#weaker[@]} -gt 0 ] && ! has_option --allow-weaker; then
    die "nothing was changed, because this may weaken a protection. If you mean it, pass --allow-weaker:$(printf '\n  %s' "${weaker[@]}")"
  fi
  if has_option --dry-run; then return; fi

  [ ! -d postgres ] || install_postgres
  for service in "${services[@]}"; do
    case $service in
      signer) install_signer ;;
      node) install_node ;;
      monitor) install_monitor ;;
      *) configure "$service"; start "$service" ;;
    esac
  done
  [ ! -e cli.toml ] || install_cli
}

has_option() { [[ $options == *" $1 "* ]]; }

need() { # need <package>
  [ "$EUID" -eq 0 ] || die "this installs a service: run it with sudo"
  [ -d /run/systemd/system ] || die "systemd is not running: start the programs yourself, with the .toml files here"
  [[ -x /usr/bin/$1 || $1 == holdfast-postgres && -d /usr/share/holdfast/postgres ]] ||
    die "the package $1 is missing: install it, and run this again"
}

as() { # as <user> <command>...
  (cd / && runuser --user "$1" -- "${@:2}")
}

absolute() { if [[ $1 == /* ]]; then echo "$1"; else echo "/etc/holdfast/$1"; fi; }

apt_install() { apt-get update --quiet && DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes "$@"; }

need_cookie() { # need_cookie <user> <file>
  # The service cannot see home folders.
  if [[ $2 =~ ^/(home|root|tmp)/ ]] || ! as "$1" test -r "$2"; then
    die "the service cannot read $2: give holdfast init an RPC user and a password file instead; or run bitcoind" \
      "outside /home with rpccookieperms=group, chmod g+x the cookie's folder, and add the user $1 to its group"
  fi
}

review_service() { # review_service <program>
  local file=/etc/holdfast/$1.toml cookie
  if [ "$1" = monitor ]; then need holdfast; else need "holdfast-$1"; fi
  if ! is_ours "$file" && ! grep -q '^# Written by .holdfast init' "$file" && [ ! -e "$(record_of "$file")" ] &&
    ! has_any_of "/etc/holdfast/$1/ca.pem" "$1/ca.pem"; then
    die "$file was written by hand: take it over with 'holdfast init --adopt'"
  fi
  review_program "$1" /etc/holdfast
  [ "$1" != signer ] || review_signer
  [ "$1" != monitor ] || review_alerts
  while read -r cookie; do
    need_cookie "holdfast-$1" "$(absolute "$cookie")"
  done < <(setting "$(effective "$1")" 'bitcoind[.0-9]*cookie_file')
}

# Whoever knows Vault's role id can lock the signers out.
has_role_id() { grep -qE '^[^#]*role_id' "$1"; }

configure() { # configure <program>
  local user=holdfast-$1 file=/etc/holdfast/$1.toml mode=0644 copy
  [ -d /etc/holdfast ] || install -d -m 0755 /etc/holdfast
  [ -d "/etc/holdfast/$1" ] || install -d -m 0750 -g "$user" "/etc/holdfast/$1"
  # With its last line end, so that an adopted file keeps its checksum.
  previous=$(cat "$file" 2>/dev/null && echo .) || true
  # The previous configuration cannot open a seed that has moved.
  if [ "$1" = signer ] && has_option --move-seed; then previous=''; fi
  if has_role_id "$1.toml"; then mode=0640; fi
  put_program "$1" /etc/holdfast $mode 0400 "$user"
  for copy in "$file"*; do
    has_role_id "$copy" || continue
    chown "root:$user" "$copy"
    chmod 0640 "$copy"
  done
  # An adopted configuration may use the credential that the unit loads.
  if grep -qE "^[^#]*/run/credentials/$user.service/(pin|postgres)[\"']" "$file"; then return; fi
  install -d "/etc/systemd/system/$user.service.d"
  put update "/etc/systemd/system/$user.service.d/00-init.conf" 0644 <<END
# The secrets are in /etc/holdfast/$1.
[Service]
LoadCredential=
END
}

# A checksum of all that needs a restart. Certificates and the database's password do not, but a revocation must end open
# connections. Nor does the login at Vault: the daily check tries a new one, and a wrong one then stops no signer.
fingerprint() { # fingerprint <program>
  {
    systemctl cat "holdfast-$1"
    cat "/etc/holdfast/$1.toml"
    sed -n '/BEGIN X509 CRL/,/END X509 CRL/p' "/etc/holdfast/$1/ca.pem"
    local file
    for file in "$1"/*; do
      [[ $file != signer/custody-vault-* ]] || continue
      [[ -e ${file%.*}.pem || $file =~ postgres-(password|ca)$ || $file == "$PASSPHRASE" ]] || cat "/etc/holdfast/$file"
    done
  } | sha256sum
}

start() { # start <program>
  local started=/etc/holdfast/$1/.started
  systemctl daemon-reload
  systemctl --quiet enable "holdfast-$1"
  if ! has_option --restart && systemctl --quiet is-active "holdfast-$1" && fingerprint "$1" | cmp -s - "$started"; then
    echo "holdfast-$1 needs no restart"
    return
  fi
  rm -f "$started"
  if ! systemctl restart "holdfast-$1"; then
    journalctl --unit "holdfast-$1" --lines 10 --no-pager >&2
    if [[ -n $previous && $previous != "$(cat "/etc/holdfast/$1.toml" && echo .)" ]]; then
      echo "going back to the previous /etc/holdfast/$1.toml" >&2
      printf %s "${previous%.}" >"/etc/holdfast/$1.toml"
      record "/etc/holdfast/$1.toml"
      systemctl restart "holdfast-$1" || true
    fi
    die "holdfast-$1 does not start: correct machines.toml or your edits, and run holdfast init and this script again"
  fi
  (umask 077 && fingerprint "$1" >"$started")
  echo "holdfast-$1 is running"
}

review_postgres() {
  need holdfast-postgres
  [ ! -e creates-guard ] || need holdfast-signer
  refuse_outdated /etc/holdfast-postgres
  echo "will run setup.sh for this machine's Postgres"
}

install_postgres() {
  /usr/share/holdfast/postgres/setup.sh postgres
  if has_option --restart; then systemctl try-restart 'holdfast-etcd*' 'holdfast-patroni*'; fi
  cp install/rotations /etc/holdfast-postgres/.rotations
  [ -e creates-guard ] || return 0
  echo "waiting for the guard's database, which needs its other two machines too"
  until has_synchronous_standby 2>/dev/null; do
    ((SECONDS < 1800)) || die "the guard's database lacks a primary or a standby: see 'holdfast-postgres status', and run this again"
    sleep 2
  done
  holdfast-signer guard schema | holdfast-postgres sql --quiet
}

# A new primary takes commits before it has one, but the signers would refuse it.
has_synchronous_standby() {
  [ "$(holdfast-postgres sql --quiet --tuples-only --no-align --command 'SET ROLE NONE' \
    --command "SELECT count(*) > 0 FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')")" = t ]
}

install_node() {
  configure node
  if [ -e creates-database ]; then
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || apt_install postgresql
    install -d /etc/systemd/system/postgresql@.service.d
    put update /etc/systemd/system/postgresql@.service.d/00-holdfast.conf 0644 <<END
# Debian leaves a killed server down. Unlike Restart=on-failure, this still lets pg_ctlcluster stop it.
[Service]
RestartForceExitStatus=SIGKILL SIGSEGV SIGABRT SIGBUS
RestartSec=2
END
    systemctl daemon-reload
    systemctl start postgresql
    as postgres psql --no-psqlrc --quiet --set ON_ERROR_STOP=1 <<'END'
SELECT 'CREATE ROLE "holdfast-node" LOGIN' WHERE 'holdfast-node' NOT IN (SELECT rolname FROM pg_roles) \gexec
SELECT 'CREATE DATABASE holdfast OWNER "holdfast-node" TEMPLATE template0 ENCODING UTF8 LOCALE "C"'
    WHERE 'holdfast' NOT IN (SELECT datname FROM pg_database) \gexec
END
  fi
  start node
}

review_alerts() {
  local file=monitor/prometheus.yml before after
  [ -e /etc/holdfast/$file ] && is_ours /etc/holdfast/$file || return 0
  before=$(alertmanagers /etc/holdfast/$file) after=$(alertmanagers $file)
  [ -z "$(comm -23 <(items "$before") <(items "$after"))" ] || weaker+=("alertmanagers: $before -> ${after:-unset}")
}

items() { tr -s '",' '\n' <<<"$1" | sed '/^$/d' | sort -u; }
alertmanagers() { tr -d ' \n' <"$1" | sed -n 's/.*"alertmanagers":[^}]*"targets":\[\([^}]*\)\]}.*/\1/p'; }

install_monitor() {
  if [ ! -x /usr/bin/prometheus ]; then
    # Debian's own service would listen on all addresses.
    systemctl --quiet mask prometheus.service
    apt_install --no-install-recommends prometheus
  fi
  configure monitor
  start monitor
}

# For the user who called sudo. They write the files themselves, because the folder is theirs.
install_cli() {
  local user=$operator folder=$operator_folder run=()
  [ "$user" = "$(id -un)" ] || { run=(as "$user") && writer=$user; }
  "${run[@]}" mkdir -p "$folder/cli"
  "${run[@]}" chmod 0700 "$folder" "$folder/cli"
  put_program cli "$folder" 0600 0600
  if [ -e node.toml ] && ! holdfast --config cli.toml --timeout 1m balance >/dev/null 2>&1; then
    echo "the node does not lead yet, perhaps because bitcoind is syncing: 'holdfast doctor' says why"
  fi
  echo "$user can now run: holdfast info"
}

main "$@"
