#!/usr/bin/env bash
# Puts what the instances of node.yaml need into S3 and Secrets Manager, and prints the stack's parameter Checksum.
set -euo pipefail
shopt -s nullglob
export LC_ALL=C

usage() {
  cat <<'END'
usage: upload.sh STACK BUCKET FOLDER

  STACK    the name that the stack has, or will have
  BUCKET   an S3 bucket of yours
  FOLDER   holdfast-setup/aws. `holdfast init` writes these files there:
             ca.pem, and NAME.pem with NAME.key for two signer-*, one replica-* and one front-*
             signer.toml, node.toml and front.toml, which an existing stack may lack
             node-health.token and signer-health.token, without which the metrics have no amounts
           You add these:
             holdfast_*.deb, holdfast-node_*.deb, holdfast-signer_*.deb, holdfast-front_*.deb
             rds-ca.pem, bitcoind.password
             watchtower.login, with USER:PASSWORD of the signers' bitcoind; only an existing node runs without it

It first lets the programs in the packages parse their settings, so run it on a machine that can run them.
It uploads no other file. The AWS CLI's own settings choose the account and the region.
END
}

die() { # die <exit code> <message>
  echo "error: $2" >&2
  exit "$1"
}

# expect COUNT PATTERN: sets `found` to the files in the folder that match.
expect() {
  mapfile -t found < <(find -L "$folder" -maxdepth 1 -type f -name "$2" ! -empty | sort)
  [ ${#found[@]} -eq "$1" ] || die 66 "$folder must have $1 of $2, and has ${#found[@]}: see --help"
}

# identity SECRET KEY_FILE PROGRAM: one secret holds certificate and key, so that no instance gets a pair that does not
# match. It also holds the token for the program's health listener, which only the same instances may know.
identity() {
  [ -s "${2%.key}.pem" ] || die 66 "${2%.key}.pem is missing: put it beside its key"
  awk 1 "${2%.key}.pem" "$2" >"$work/secrets/$1"
  [ ! -s "$folder/$3-health.token" ] || awk '{ print "health-token " $0; exit }' "$folder/$3-health.token" >>"$work/secrets/$1"
}

# parse PROGRAM: starts the packaged program with the settings that an instance would have, but without any file that
# they name. If it gets as far as missing one of those, it has accepted the settings. That works with every release.
parse() (
  local program=$work/unpacked/usr/bin/holdfast-$1 said first=''
  cd "$work/files"
  if ! { dpkg-deb --extract "holdfast-$1"_*.deb ../unpacked && "$program" --version >/dev/null; }; then
    echo "warning: this machine cannot run the packaged holdfast-$1, so $1.toml is unchecked: use Debian on the instances' architecture" >&2
    return
  fi
  # shellcheck source-path=SCRIPTDIR source=boot/settings.sh
  . ./settings.sh
  local STACK=$stack AWS_REGION=eu-central-1 SEALING_KEY=arn:aws:kms:eu-central-1:111122223333:key/1234abcd-12ab-34cd-56ef-1234567890ab
  local NODE_HOST=node.invalid GUARD_HOST=guard.invalid REPLICA_BALANCER=replicas.invalid
  local BITCOIND=chain.invalid:8332 BITCOIND_USER=holdfast WATCHTOWER_HOST='' WATCHTOWER_PORT=8332
  [ ! -e ../secrets/watchtower ] || WATCHTOWER_HOST=tower.invalid
  # Only the stack knows its network, which decides whether a bitcoin address in the settings is valid.
  for NETWORK in bitcoin signet regtest; do
    "$1_settings" 203.0.113.1 >"../$1.toml"
    said=$(env --ignore-environment "$program" run --config "$work/$1.toml" 2>&1) || true
    [[ $said != *"$work/tls."* && $said != *"$work/postgres.password"* ]] || return 0
    first=${first:-$said}
  done
  die 78 "nothing was uploaded, because holdfast-$1 refuses $folder/$1.toml with the stack's own keys around it: ${first#*"$work/$1.toml: "}"
)

case ${1:-} in -h | --help) usage; exit ;; esac
[ $# -eq 3 ] || { usage >&2; exit 64; }
stack=$1 bucket=$2 folder=$3
[[ $stack =~ ^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$ ]] ||
  die 64 "'$stack' cannot be part of a host name: use lower-case letters, digits and hyphens"
[ -d "$folder" ] || die 66 "$folder is no folder: see --help"
command -v aws >/dev/null || die 69 "aws is missing: install the AWS CLI"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/files" "$work/secrets"

install -m 0755 "$(dirname "$0")"/boot/*.sh "$work/files"
for pattern in holdfast{,-node,-signer,-front}_\*.deb ca.pem rds-ca.pem; do
  expect 1 "$pattern"
  install -m 0644 "${found[0]}" "$work/files"
done
! grep -q 'PRIVATE KEY' "$work/files"/*.pem || die 65 "ca.pem or rds-ca.pem contains a private key: remove it"
for name in signer.toml node.toml front.toml; do
  own=$folder/$name
  [ -e "$own" ] || own=/dev/null
  install -m 0644 "$own" "$work/files/$name"
done

expect 2 'signer-*.key'
identity signer-1 "${found[0]}" signer
identity signer-2 "${found[1]}" signer
for role in replica front; do
  expect 1 "$role-*.key"
  identity "$role" "${found[0]}" "${role/replica/node}"
done
expect 1 bitcoind.password
printf %s "$(cat "${found[0]}")" >"$work/secrets/bitcoind"
if [ -e "$folder/watchtower.login" ]; then
  login=$(cat "$folder/watchtower.login")
  [[ $login =~ ^[^:[:cntrl:]]+:[^[:cntrl:]]+$ ]] || die 65 "$folder/watchtower.login must be one line: write USER:PASSWORD"
  printf %s "$login" >"$work/secrets/watchtower"
else
  echo "warning: $folder has no watchtower.login: a new node needs a watchtower, and so does a loss bound" >&2
fi

for name in signer node front; do parse "$name"; done
if ! grep -q '^# Written by .holdfast init' "$work/files/signer.toml" &&
  [[ $(aws secretsmanager describe-secret --secret-id "$stack/signer-1" 2>&1) == *ResourceNotFoundException* ]]; then
  die 78 "$stack is a new stack, and needs a loss bound and roles: let 'holdfast init' write its folder, as in docs/how-to/aws.md"
fi

# The archive names a version of each secret, so that the instances of a rollback get the secrets that worked before. A
# version's id is a hash of its value. Every instance reads the ids, so a signer's key keeps them from revealing a password.
for file in "$work"/secrets/*; do
  cat "$work/secrets/signer-1" "$file" | sha256sum | cut -d ' ' -f 1 |
    install -m 0644 /dev/stdin "$work/files/${file##*/}.version"
done

# The same files give the same checksum, which replaces no instance.
(cd "$work/files" && tar --create --file ../files.tar --mtime=@0 --owner=0 --group=0 --numeric-owner -- *)
checksum=$(sha256sum <"$work/files.tar" | cut -d ' ' -f 1)
aws s3 cp --only-show-errors "$work/files.tar" "s3://$bucket/holdfast/$checksum.tar" >&2

for file in "$work"/secrets/*; do
  name=$stack/${file##*/}
  version=(--client-request-token "$(cat "$work/files/${file##*/}.version")" --secret-string "file://$file")
  if aws secretsmanager describe-secret --secret-id "$name" >/dev/null 2>&1; then
    aws secretsmanager put-secret-value --secret-id "$name" "${version[@]}"
  else
    aws secretsmanager create-secret --name "$name" "${version[@]}"
  fi >/dev/null
done
echo "$checksum"
