#!/usr/bin/env bash
set -euo pipefail
umask 022
here=$(dirname "$(readlink -f "$0")")
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$here/common.sh"

usage() {
  cat <<'END'
Makes this Debian machine a member of a Postgres cluster: etcd, Patroni and pgBackRest. You can run it again at any time.

usage: setup.sh [--restore] [--root FOLDER] MACHINE

  MACHINE        the folder that prepare.sh made for this machine
  --restore      all data machines were lost: begin with the archive's end. It never replaces data that exists
  --root FOLDER  write all files below this folder, and neither install packages nor start services
END
}

main() {
  read_arguments "$@"
  read_machine
  [ -n "$root" ] || install_packages
  find_programs
  # The mark outlasts a run that fails.
  if [ -e "$etc/ca.pem" ] && ! cmp -s {"$given","$etc"}/ca.pem; then touch "$etc/new-authority"; fi
  put 644 root "$etc/ca.pem" <"$given/ca.pem"
  { cat "$given/machine.conf"; echo "bin=$bin"; } | put 644 root "$etc/machine.conf"
  if $has_data; then
    configure_archive
    check_archive
    configure_patroni
    install_commands
    keep_shared_memory
  fi
  configure_etcd
  [ -n "$root" ] || start_services
  [ ! -e "$etc/new-password" ] || change_password
  echo "$name is set up. The database starts when all three machines are; 'holdfast-postgres status' shows it"
}

read_arguments() {
  root='' given='' restore=false
  while [ $# -gt 0 ]; do
    case $1 in
      --restore) restore=true ;;
      --root)
        is_plain_path "${2:-}" || die 64 "--root is '${2:-}': pass an absolute path of letters, digits and ._+-"
        root=$2; shift ;;
      -h | --help) usage; exit ;;
      -*) die 64 "unknown option $1: see --help" ;;
      *) [ -z "$given" ] || die 64 "got both $given and $1: pass only this machine's folder"; given=$1 ;;
    esac
    shift
  done
  [ -n "$given" ] || die 64 "pass the folder that prepare.sh made for this machine: see --help"
  [[ -n $root || $EUID -eq 0 ]] || die 77 "this installs packages and services: run it as root"
  [[ -n $root || -d /run/systemd/system ]] || die 69 "systemd is not running: pass --root to write only the files"
  etc=$root/etc/holdfast-postgres opt=$root/opt/holdfast-postgres
  state=$root/var/lib/holdfast-postgres run=$root/run/holdfast-postgres
}

need_files() {
  local file
  for file in "$@"; do
    [[ -s $given/$file && -r $given/$file ]] ||
      die 66 "cannot read $given/$file: pass one machine's whole folder from prepare.sh, such as db-1"
  done
}

read_machine() {
  need_files machine.conf ca.pem machine.pem machine.key
  purpose='' database='' names=() hosts=() data_machines='' index=''
  postgres_port='' patroni_port='' etcd_port='' peer_port=''
  # shellcheck source=/dev/null
  . "$given/machine.conf"
  name=${names[index]} host=${hosts[index]} has_data=false
  if ((index < data_machines)); then has_data=true; need_files archive.conf postgres.password; fi
  if [ -e "$etc/machine.conf" ]; then
    if ! continues_authority || ! grep -v '^bin=' "$etc/machine.conf" | cmp -s "$given/machine.conf"; then
      die 78 "this machine was set up with another folder than $given: pass that one or a later one, see $etc/machine.conf;" \
        "to start anew, stop its services, and delete $etc and all its data in $state"
    fi
  fi
  [[ $restore == false || $purpose == node ]] ||
    die 64 "an archive lacks the guard's newest signatures: see 'The guard has lost records' in docs/how-to/recover.md"
  # Debian resolves a machine's own name to a loopback address, so a name cannot say where to listen.
  listen=0.0.0.0
  if is_ip "$host"; then
    listen=$host
    [[ $host == 127.* || " $(hostname -I) " == *" $host "* ]] ||
      die 78 "$given is for $host, which is no address of this machine: pass this machine's folder"
  fi
}

continues_authority() { cmp -s {"$given","$etc"}/ca.pem || grep -qsxF "$(sha256sum <"$etc/ca.pem")" "$given/ca.history"; }

install_packages() {
  local missing=() package wanted=(etcd-server etcd-client)
  if $has_data; then
    wanted+=(pgbackrest python3-venv)
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || wanted+=(postgresql)
  fi
  for package in "${wanted[@]}"; do
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
  done
  # A shared archive needs the same owner everywhere, and Debian would take the next free number.
  if $has_data && [ -z "$(getent passwd postgres 5432; getent group postgres 5432)" ]; then
    groupadd --gid 5432 postgres
    useradd --uid 5432 --gid postgres --no-create-home --home-dir /var/lib/postgresql --shell /bin/bash postgres
  fi
  # Debian's packages would start servers of their own on our ports.
  if [[ " ${missing[*]} " == *' etcd-server '* ]]; then systemctl mask etcd.service; fi
  if [[ " ${missing[*]} " == *' postgresql '* ]]; then
    echo 'create_main_cluster = false' | put 644 root /etc/postgresql-common/createcluster.d/holdfast.conf
  fi
  if [ ${#missing[@]} -gt 0 ]; then
    apt-get update --quiet
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "${missing[@]}"
  fi
  if $has_data && ! cmp -s "$here/patroni.txt" "$opt/patroni/installed.txt"; then
    /usr/bin/python3 -m venv "$opt/patroni"
    "$opt/patroni/bin/pip" install --quiet --disable-pip-version-check --no-input --requirement "$here/patroni.txt"
    cp "$here/patroni.txt" "$opt/patroni/installed.txt"
    if systemctl is-active --quiet holdfast-patroni.service; then
      echo "warning: the earlier Patroni runs until you restart it: see 'Upgrade Patroni' in $here/README.md" >&2
    fi
  fi
}

find_programs() {
  local program programs=(etcd etcdctl)
  bin=''
  if $has_data; then
    # The data needs the version that created it, even after a newer one is installed.
    [ ! -e "$etc/machine.conf" ] || bin=$(sed -n 's/^bin=//p' "$etc/machine.conf")
    [ -n "$bin" ] || bin=$(dirname "$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | sort -V | tail -n 1)")
    programs+=(pgbackrest "$bin/initdb" "$opt/patroni/bin/python")
  fi
  for program in "${programs[@]}"; do
    command -v "$program" >/dev/null || die 69 "$program is missing: install it, or run this without --root"
  done
}

folder() { # folder <owner> <path>
  mkdir -p "$2"
  chmod 700 "$2"
  [ "$EUID" -ne 0 ] || chown "$1:" "$2"
}

# Replaces a file with standard input in one step, unless they are equal, or somebody has edited the file.
put() { # put <mode> <owner> <path>
  local new sum record=$etc/written/${3#"$root"/}
  folder root "$etc/written"
  mkdir -p "$(dirname "$3")" "$(dirname "$record")"
  new=$(mktemp "$3.XXXXXX")
  cat >"$new"
  chmod "$1" "$new"
  [ "$EUID" -ne 0 ] || chown "$2:" "$new"
  sum=$(sha256sum <"$new")
  if cmp -s "$new" "$3"; then
    rm "$new"
  elif [[ -e $3 && -e $record && $(sha256sum <"$3") != "$(cat "$record")" ]]; then
    mv "$new" "$3.new"
    echo "kept $3, which you have edited: compare it with $3.new"
    return
  else
    if [[ -e $3 && ! -e $record ]]; then cp -p "$3" "$3.old"; echo "saved $3.old, in case you have edited it"; fi
    mv "$new" "$3"
    echo "wrote $3"
  fi
  echo "$sum" >"$record"
}

# When the last session of an ordinary user ends, logind removes that user's shared memory. Uid 5432 counts as one.
keep_shared_memory() {
  local file=$root/etc/systemd/logind.conf.d/holdfast-postgres.conf
  [ ! -e "$file" ] || return 0
  printf '[Login]\nRemoveIPC=no\n' | put 644 root "$file"
  if [ -z "$root" ] && systemctl is-active --quiet systemd-logind; then systemctl restart systemd-logind; fi
}

put_identity() { # put_identity <user>
  folder "$1" "$etc/$1"
  folder "$1" "$state/$1"
  put 600 "$1" "$etc/$1/machine.key" <"$given/machine.key"
  put 600 "$1" "$etc/$1/machine.pem" <"$given/machine.pem"
}

put_unit() { sed "s|@ROOT@|$root|g" "$here/systemd/$1" | put 644 root "$root/etc/systemd/system/$1"; }

configure_archive() {
  put_identity postgres
  folder postgres "$run"
  {
    echo '[global]'
    cat "$given/archive.conf"
    grep -q '^repo1-retention-full=' "$given/archive.conf" || echo 'repo1-retention-full=7'
    cat <<END
repo1-bundle=y
compress-type=zst
start-fast=y
lock-path=$run
spool-path=$state/postgres/spool
log-level-file=off

[holdfast-$purpose]
pg1-path=$state/postgres/data
pg1-port=$postgres_port
pg1-socket-path=$run
pg1-user=postgres
END
  } | put 600 postgres "$etc/postgres/pgbackrest.conf"
}

check_archive() {
  local path contents other answer
  if ! grep -E '^repo1-type=' "$given/archive.conf" | grep -q -v -E '=(posix|cifs)$'; then
    path=$(sed -n 's/^repo1-path=//p' "$given/archive.conf")
    check_owner "$path"
    as postgres test -d "$path" -a -w "$path" ||
      die 73 "the user postgres cannot write to the archive $path: mount it, and run 'chown postgres: $path'"
  fi
  contents=$(archive_state)
  if $restore; then
    [ "$contents" = backup ] || die 66 "the archive has no backup: mount the right one, or leave out --restore"
  elif [[ $contents == backup && ! -e $state/postgres/data/PG_VERSION ]]; then
    for other in "${hosts[@]:0:data_machines}"; do
      answer=0
      "$bin/pg_isready" --quiet --host "$other" --port "$postgres_port" --username postgres || answer=$?
      # 1 means that the server is starting.
      ((answer > 1)) || return 0
    done
    die 78 "the archive has a backup, and no machine of the cluster answers: start one that has its data," \
      "or pass --restore if all were lost"
  fi
}

check_owner() { # check_owner <archive>
  local owner user=postgres
  [ "$EUID" -eq 0 ] || user=$(id -un)
  if [ -e "$1/archive" ]; then
    owner=$(stat --format %u "$1/archive")
    # Some mounts map all users to one.
    [ "$owner" = "$(id -u "$user")" ] || as postgres test -w "$1/archive" ||
      die 73 "the archive $1 belongs to uid $owner, and the other machines need that: run 'usermod --uid $owner $user' here"
  elif [[ $EUID -eq 0 && -d $1 && -O $1 && -z $(ls -A --ignore lost+found "$1") ]] && mountpoint -q "$1"; then
    chown postgres: "$1"
  elif [[ $EUID -eq 0 && ! -e $1 && $1 == /*/* ]] && mountpoint -q "${1%/*}"; then
    folder postgres "$1"
  fi
}

configure_patroni() {
  local own=$etc/postgres strict=true os_user=postgres
  local backrest="pgbackrest --config=$own/pgbackrest.conf --stanza=holdfast-$purpose"
  local certificate="sslmode: verify-full, sslrootcert: $etc/ca.pem, sslcert: $own/machine.pem, sslkey: $own/machine.key"
  local members="/^(${names[0]}|${names[1]}|${names[2]/voter/${names[1]}})\$" method=initdb
  # With one standby, strict mode would stop all commits when either machine is lost. `copies` decides that instead.
  ((data_machines == 3)) || strict=false
  [ "$EUID" -eq 0 ] || os_user=$(id -un)
  if $restore; then method=restore; fi
  # The mark outlasts a run that fails.
  if [ -e "$own/postgres.password" ] && ! cmp -s {"$given","$own"}/postgres.password; then touch "$etc/new-password"; fi
  put 600 postgres "$own/postgres.password" <"$given/postgres.password"
  put 644 root "$etc/patroni/10-holdfast.yml" <<END
# Written by setup.sh. Put your own settings into another .yml file of this folder.
scope: holdfast-$purpose
name: $name

etcd3:
  hosts: ["${hosts[0]}:$etcd_port", "${hosts[1]}:$etcd_port", "${hosts[2]}:$etcd_port"]
  protocol: https
  cacert: $etc/ca.pem
  cert: $own/machine.pem
  key: $own/machine.key

restapi:
  listen: $listen:$patroni_port
  connect_address: $host:$patroni_port
  cafile: $etc/ca.pem
  certfile: $own/machine.pem
  keyfile: $own/machine.key
  verify_client: required

ctl:
  cacert: $etc/ca.pem
  certfile: $own/machine.pem
  keyfile: $own/machine.key

# A cut-off primary has no standby that confirms its commits, so it needs no reset.
watchdog:
  mode: "off"

# Read only when the cluster is created or restored.
bootstrap:
  method: $method
  initdb: [data-checksums, encoding: UTF8, locale: C]
  restore:
    command: $backrest restore
    no_params: true
    keep_existing_recovery_conf: true
  post_bootstrap: $root/usr/local/sbin/holdfast-postgres bootstrap
  dcs:
    ttl: 20
    loop_wait: 1
    retry_timeout: 9
    primary_start_timeout: 0
    # The default of 1 MB could block a failover, because each archived segment moves the log on by up to 16 MB.
    maximum_lag_on_failover: 67108864
    failsafe_mode: true
    synchronous_mode: quorum
    synchronous_mode_strict: $strict
    synchronous_node_count: 1
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        max_slot_wal_keep_size: 8GB
        archive_timeout: 30s
        wal_retrieve_retry_interval: 500ms

postgresql:
  listen: $listen:$postgres_port
  connect_address: $host:$postgres_port
  data_dir: $state/postgres/data
  bin_dir: $bin
  pgpass: $run/pgpass
  use_unix_socket: true
  use_unix_socket_repl: true
  authentication:
    superuser: {username: postgres, $certificate}
    replication: {username: replicator, $certificate}
  basebackup: [checkpoint: fast]
  recovery_conf:
    # A promotion asks the archive first, so a hanging one would stop it. Postgres takes 1 to mean "not there".
    restore_command: timeout -k 1 5 $backrest archive-get %f "%p" || exit 1
  callbacks:
    on_role_change: $root/usr/local/sbin/holdfast-postgres role-changed
  parameters:
    unix_socket_directories: $run
    fsync: "on"
    synchronous_commit: "on"
    archive_mode: "on"
    archive_command: timeout -k 1 30 $backrest archive-push "%p" || exit 1
    password_encryption: scram-sha-256
    ssl: "on"
    ssl_min_protocol_version: TLSv1.3
    ssl_ca_file: $etc/ca.pem
    ssl_cert_file: $own/machine.pem
    ssl_key_file: $own/machine.key
  pg_hba:
    - local all postgres peer map=local
    - local replication replicator peer map=local
    - hostssl all postgres all cert map=members
    - hostssl replication replicator all cert map=members
    - hostssl $database all all scram-sha-256
  pg_ident:
    - local $os_user postgres
    - local $os_user replicator
    - members $members postgres
    - members $members replicator
END
}

install_commands() {
  local unit
  put 644 root "$opt/common.sh" <"$here/common.sh"
  put 644 root "$opt/channels.sql" <"$here/channels.sql"
  put 644 root "$opt/watch_disk.py" <"$here/watch_disk.py"
  put 755 root "$root/usr/local/sbin/holdfast-postgres" <"$here/holdfast-postgres"
  for unit in holdfast-{patroni,disk-watch,backup}.service holdfast-backup.timer; do put_unit "$unit"; done
}

configure_etcd() {
  local own=$etc/etcd cluster_state=new peers='' i
  put_identity etcd
  [ -d "$state/etcd/data/member" ] || replace_member
  [ ! -e "$state/etcd/replaced" ] || cluster_state=existing
  for i in 0 1 2; do peers+="${names[i]}=https://${hosts[i]}:$peer_port,"; done
  local tls="{cert-file: $own/machine.pem, key-file: $own/machine.key, trusted-ca-file: $etc/ca.pem, client-cert-auth: true}"
  put 644 root "$etc/etcd.yml" <<END
# Written by setup.sh.
name: $name
data-dir: $state/etcd/data
listen-client-urls: https://$listen:$etcd_port
advertise-client-urls: https://$host:$etcd_port
listen-peer-urls: https://$listen:$peer_port
initial-advertise-peer-urls: https://$host:$peer_port
initial-cluster: ${peers%,}
initial-cluster-token: holdfast-$purpose
initial-cluster-state: $cluster_state
client-transport-security: $tls
peer-transport-security: $tls
# Patroni uses the HTTP gateway.
enable-grpc-gateway: true
# A member that comes back does not disturb the leader.
pre-vote: true
auto-compaction-mode: periodic
auto-compaction-retention: 1h
logger: zap
log-level: warn
END
  put_unit holdfast-etcd.service
}

ask_etcd() { # ask_etcd <endpoints> <command>...
  ETCDCTL_API=3 etcdctl --command-timeout 3s --cacert "$etc/ca.pem" --cert "$etc/etcd/machine.pem" \
    --key "$etc/etcd/machine.key" --endpoints "$@"
}

# etcd refuses a member that has lost its disk. If the others know this machine, it has to join as a new member.
replace_member() {
  local others='' i members old
  for i in 0 1 2; do ((i == index)) || others+="https://${hosts[i]}:$etcd_port,"; done
  local member=(ask_etcd "${others%,}" member)
  for i in 0 1 2; do
    # Spares a new cluster the timeout.
    ((i != index)) && timeout 3 bash -c ": </dev/tcp/${hosts[i]}/$etcd_port" 2>/dev/null && break
    ((i < 2)) || return 0
  done
  members=$("${member[@]}" list 2>/dev/null) || return 0
  # Only a member that has run has an address for clients.
  old=$(grep -F "https://$host:$etcd_port" <<<"$members" | cut -d, -f1) || true
  if [ -n "$old" ]; then
    patiently "${member[@]}" remove "$old"
  elif grep -q -F "https://$host:$peer_port" <<<"$members"; then
    return 0
  fi
  touch "$state/etcd/replaced"
  patiently "${member[@]}" add "$name" --peer-urls "https://$host:$peer_port"
  echo "$name replaces its lost predecessor in etcd"
}

# etcd changes its members only after they have been connected for some seconds.
patiently() {
  local said
  for _ in {1..20}; do
    said=$("$@" 2>&1) && return
    sleep 1
  done
  die 69 "cannot replace this machine in etcd: start both other machines, and run this again; etcdctl said: $said"
}

change_password() {
  local said is_changed=0
  cmp -s {"$given","$etc/postgres"}/postgres.password || return 0
  # The cluster may lack a primary for a moment.
  for _ in {1..30}; do
    said=$("$root/usr/local/sbin/holdfast-postgres" set-password 2>&1) && is_changed=1 && break
    sleep 1
  done
  ((is_changed)) ||
    die 69 "cannot change Holdfast's password: run this again when the cluster has a primary; psql said: $said"
  rm "$etc/new-password"
  echo "changed Holdfast's password. Open connections stay, but new ones wait: give it to all clients now"
}

start_services() {
  local units=(holdfast-etcd.service)
  if $has_data; then units+=(holdfast-{patroni,disk-watch}.service holdfast-backup.timer); fi
  systemctl daemon-reload
  if $has_data && systemctl is-active --quiet holdfast-patroni.service; then await patroni reload_patroni; fi
  # etcd reads its certificate for each connection, but the authorities only at its start. It must vote again before the
  # next machine's etcd stops.
  if [ -e "$etc/new-authority" ]; then
    systemctl restart holdfast-etcd.service
    rm "$etc/new-authority"
    await etcd ask_etcd "https://$host:$etcd_port" endpoint health
  fi
  if $has_data; then systemctl try-restart holdfast-disk-watch.service; fi
  systemctl enable --now "${units[@]}"
}

# Patroni and Postgres reread their settings and certificates. If its settings have changed, Patroni needs a second signal.
reload_patroni() {
  local own=$etc/postgres/machine served
  systemctl reload holdfast-patroni.service
  served=$(timeout 3 openssl s_client -connect "$host:$patroni_port" -cert "$own.pem" -key "$own.key" </dev/null)
  [[ $served == *"$(openssl x509 -in "$own.pem")"* ]]
}

# Only warns, because a service also waits for a majority of the machines.
await() { # await <service> <command>...
  local deadline=$((SECONDS + 30))
  until "${@:2}" &>/dev/null; do
    if ((SECONDS > deadline)); then
      echo "warning: $1 is not ready. If the cluster is new, or you have skipped a step of a rotation, go on with the other" \
        "machines; otherwise first see 'journalctl -u holdfast-$1'" >&2
      return
    fi
    sleep 2
  done
}

main "$@"
