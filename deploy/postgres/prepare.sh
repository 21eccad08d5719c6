#!/usr/bin/env bash
set -euo pipefail
umask 077
here=$(dirname "$(readlink -f "$0")")
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$here/common.sh"

usage() {
  cat <<'END'
Creates the certificates and secrets of a Postgres cluster, in one folder for each machine. Run it on your own computer.

usage: prepare.sh --for node|guard --out FOLDER --archive PATH [OPTIONS] HOST HOST HOST

  HOST                     a DNS name or an IPv4 address, under which the other machines and Holdfast reach a machine
  --for node|guard         the replicas' database, or the signers'
  --out FOLDER             where to write. A second run keeps all secrets, and renews certificates in their last year
  --archive PATH           a folder on other hardware that all data machines have mounted, for backups and the log
  --archive-settings FILE  in place of --archive: pgBackRest's repo1-* settings, for example for S3
  --voter                  the third machine only votes, and holds no data
  --authority-step 1|2|3   replace the CA: trust a new one, issue with it, drop the old one. After each
                           step, run setup.sh on one machine after another, and give the clients their postgres-ca.pem
  --ports A,B,C,D          of Postgres, Patroni, etcd's clients and etcd's peers [default: 5432,8008,2379,2380]
END
}

purpose='' out='' archive='' settings='' step='' data_machines=3 ports=5432,8008,2379,2380 hosts=()
while [ $# -gt 0 ]; do
  case $1 in --for | --out | --archive | --archive-settings | --ports | --authority-step)
    [ $# -ge 2 ] || die 64 "$1 needs a value: see --help"
  esac
  case $1 in
    --for) purpose=$2; shift ;;
    --out) out=$2; shift ;;
    --archive) archive=${2%/}; shift ;;
    --archive-settings) settings=$2; shift ;;
    --ports) ports=$2; shift ;;
    --authority-step) [[ $2 == [123] ]] || die 64 "--authority-step is '$2': pass 1, 2 or 3"; step=$2; shift ;;
    --voter) data_machines=2 ;;
    -h | --help) usage; exit ;;
    -*) die 64 "unknown option ${1%%=*}: see --help" ;;
    *) hosts+=("${1,,}") ;;
  esac
  shift
done

distinct() { printf '%s\n' "$@" | sort -u | wc -l; }

case $purpose in
  node) names=(db-1 db-2 db-3) table=postgres database=holdfast login=holdfast ;;
  guard) names=(guard-1 guard-2 guard-3) table=guard.postgres database=holdfast_guard login=holdfast_signer ;;
  *) die 64 "say whose database this is: pass --for node or --for guard" ;;
esac
[ "$data_machines" -eq 3 ] || names[2]=voter
[ -n "$out" ] || die 64 "say where to write the files: pass --out FOLDER"
[ ${#hosts[@]} -eq 3 ] ||
  die 64 "a majority needs three machines, got ${#hosts[@]}: name three, and pass --voter if the third is small"
octet='(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])' label='[a-z0-9]([a-z0-9-]*[a-z0-9])?'
for host in "${hosts[@]}"; do
  if is_ip "$host"; then pattern="^$octet(\\.$octet){3}$"; else pattern="^$label(\\.$label)*$"; fi
  [[ $host =~ $pattern ]] || die 64 "'$host' is no DNS name or IPv4 address: name the machine without a port"
done
[ "$(distinct "${hosts[@]}")" -eq 3 ] || die 64 "a machine is named twice in '${hosts[*]}': name three different ones"
bad_ports="--ports is '$ports': pass four different ports from 1024 to 65535, separated by commas"
[[ $ports =~ ^([1-9][0-9]{3,4},){3}[1-9][0-9]{3,4}$ ]] || die 64 "$bad_ports"
IFS=, read -r -a port <<<"$ports"
[ "$(distinct "${port[@]}")" -eq 4 ] || die 64 "$bad_ports"
for number in "${port[@]}"; do ((number >= 1024 && number <= 65535)) || die 64 "$bad_ports"; done
if [ -n "$settings" ]; then
  [ -z "$archive" ] || die 64 "there is only one archive: pass either --archive or --archive-settings"
  [[ -f $settings && -r $settings ]] || die 66 "cannot read $settings: pass a file with pgBackRest's repo1-* settings"
  # Only the line's number is shown, because the line may hold a key.
  wrong=$(grep -n -v -m1 -E '^(repo1-[a-z0-9-]+=.+|#.*|)$' "$settings" | cut -d: -f1) || true
  [ -z "$wrong" ] || die 78 "line $wrong of $settings is not repo1-NAME=VALUE: correct or remove it"
  grep -q '^repo1-path=' "$settings" || die 78 "$settings names no place: add a line repo1-path=/FOLDER"
  ! grep -q -E '^repo1-(cipher-|bundle=)' "$settings" ||
    die 78 "$settings sets repo1-cipher-* or repo1-bundle: remove that, because this script sets them"
else
  [ -n "$archive" ] || die 64 "backups need a place: pass --archive PATH or --archive-settings FILE"
  is_plain_path "$archive" || die 64 "--archive is '$archive': pass an absolute path of letters, digits and ._+-"
fi
command -v openssl >/dev/null || die 69 "openssl is missing: install it"

cluster="purpose=$purpose
database=$database
login=$login
names=(${names[*]})
hosts=(${hosts[*]})
data_machines=$data_machines
postgres_port=${port[0]}
patroni_port=${port[1]}
etcd_port=${port[2]}
peer_port=${port[3]}"
if [ -e "$out/cluster.conf" ]; then
  [ "$(<"$out/cluster.conf")" = "$cluster" ] ||
    die 78 "$out belongs to other machines or ports, see its cluster.conf: repeat those, or pass another --out"
elif [ -n "$(ls -A "$out" 2>/dev/null)" ]; then
  die 73 "$out is not empty: pass a new or empty folder as --out"
fi
mkdir -p "$out/authority" "$out/clients" || die 73 "cannot write to $out: pass another --out"
echo "$cluster" >"$out/cluster.conf"

# Keeps a file that exists. An interrupted run leaves no half of one.
once() { # once <file> <command that prints it>...
  local file=$1; shift
  [ ! -s "$file" ] || return 0
  "$@" >"$file.new"
  mv "$file.new" "$file"
}
new_key() { openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256; }
new_secret() { openssl rand -hex 32 | tr -d '\n'; }
certify() { # certify <key> <name> <days> <extensions> <signer's options>...
  local key=$1 name=$2 days=$3 extensions=$4 said; shift 4
  { said=$(openssl req -new -key "$key" -subj "/CN=$name" |
    openssl x509 -req -days "$days" -set_serial "0x$(openssl rand -hex 16)" -extfile <(echo "$extensions") "$@" 2>&1 >&3)
  } 3>&1 || die 70 "cannot issue the certificate of $name: $said"
}

new_authority() { # new_authority <its files, without the ending>
  [[ -s $1.key || ! -s $1.pem ]] || die 66 "$1.key is missing: put it back from your copy"
  once "$1.key" new_key
  once "$1.pem" certify "$1.key" "Holdfast $purpose database $(openssl rand -hex 4)" 10950 'basicConstraints=critical,CA:true,pathlen:0
keyUsage=critical,keyCertSign
subjectKeyIdentifier=hash' -signkey "$1.key"
}

# Each step can be repeated. ca.pem always issues.
ca=$out/authority trusted=$out/clients/postgres-ca.pem
new_authority "$ca/ca"
case $step in
  1) [ ! -e "$ca/previous.pem" ] || die 64 "the new CA already issues: pass --authority-step 3"
     new_authority "$ca/next" ;;
  2) [ ! -e "$ca/next.pem" ] || once "$ca/previous.pem" cat "$ca/ca.pem" ;;
esac
if [[ -e $ca/next.pem && -e $ca/previous.pem ]]; then
  [ ! -e "$ca/next.key" ] || mv "$ca"/{next,ca}.key
  mv "$ca"/{next,ca}.pem
fi
[ "$step" != 3 ] || rm -f "$ca/previous.pem"
# By these checksums, setup.sh tells a later folder from an outdated one, and from another cluster's.
remember() { grep -qsxF "$(sha256sum <"$trusted")" "$ca/ca.history" || sha256sum <"$trusted" >>"$ca/ca.history"; }
[ ! -e "$trusted" ] || remember
for file in "$ca"/{ca,next,previous}.pem; do [ ! -e "$file" ] || cat "$file"; done >"$trusted"
remember
once "$ca/archive.passphrase" new_secret
once "$out/clients/postgres.password" new_secret

for i in 0 1 2; do
  folder=$out/${names[i]}
  mkdir -p "$folder"
  printf '%s\nindex=%s\n' "$cluster" "$i" >"$folder/machine.conf"
  # Patroni rereads the authorities only when its own certificate changes.
  cmp -s "$trusted" "$folder/ca.pem" || rm -f "$folder/machine.key"
  cp "$trusted" "$folder/ca.pem"
  cp "$ca/ca.history" "$folder/"
  [ -s "$folder/machine.key" ] || rm -f "$folder/machine.pem"
  once "$folder/machine.key" new_key
  openssl x509 -in "$folder/machine.pem" -checkend $((365 * 86400)) &>/dev/null || rm -f "$folder/machine.pem"
  if is_ip "${hosts[i]}"; then kind=IP; else kind=DNS; fi
  # etcd's HTTP gateway connects to its own server over loopback.
  once "$folder/machine.pem" certify "$folder/machine.key" "${names[i]}" 1825 "basicConstraints=critical,CA:false
keyUsage=critical,digitalSignature
extendedKeyUsage=serverAuth,clientAuth
authorityKeyIdentifier=keyid
subjectAltName=$kind:${hosts[i]},IP:127.0.0.1" -CA "$ca/ca.pem" -CAkey "$ca/ca.key"
  ((i < data_machines)) || continue
  cp "$out/clients/postgres.password" "$folder/"
  {
    if [ -n "$settings" ]; then grep '^repo1-' "$settings"; else echo "repo1-path=$archive"; fi
    printf 'repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=%s\n' "$(<"$ca/archive.passphrase")"
  } >"$folder/archive.conf"
done

list=$(printf '"%s", ' "${hosts[@]:0:data_machines}")
{
  echo "[$table]"
  echo "host = [${list%, }]"
  echo "port = ${port[0]}"
  echo "database = \"$database\""
  echo "user = \"$login\""
  echo 'password_file = "postgres.password"'
  echo 'ca_file = "postgres-ca.pem"'
  # With two data machines, the node may go on with one copy. The guard never does.
  if [[ $data_machines -eq 2 && $purpose == node ]]; then
    echo '# A new node on bitcoin needs one of these lines. While a data machine is down, payments either wait,'
    echo '# copies = "standby"'
    echo '# or go on with one copy and an alert, so that the loss of the other machine closes channels:'
    echo '# copies = "one"'
  else
    echo 'copies = "standby"'
  fi
} >"$out/clients/postgres.toml"

for i in 0 1 2; do echo "copy $out/${names[i]} to ${hosts[i]}, and run there as root: setup.sh ${names[i]}"; done
[ ! -e "$ca/next.pem" ] || echo "the old CA still issues: install all folders, and then pass --authority-step 2"
[ ! -e "$ca/previous.pem" ] || echo "the old CA is still trusted: install all folders, and then pass --authority-step 3"
echo "$out/clients has the settings for Holdfast"
echo "keep $out secret, and away from these machines: you cannot read the archive without it"
