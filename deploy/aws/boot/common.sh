# shellcheck shell=bash
# What the first start of every instance does. The user data in node.yaml sets the variables in capitals, and runs the
# script of its role in the unpacked archive of upload.sh.

export AWS_DEFAULT_REGION=$AWS_REGION AWS_RETRY_MODE=standard AWS_MAX_ATTEMPTS=8 DEBIAN_FRONTEND=noninteractive

# shellcheck source-path=SCRIPTDIR source=settings.sh
. ./settings.sh

fail() {
  echo "error: $*" >&2
  exit 1
}

# begin RESOURCE PROGRAM: installs the program. However the script ends, CloudFormation gets the result for RESOURCE.
begin() {
  resource=$1 program=$2
  trap 'signal $?' EXIT
  local packages=(./"$program"_*.deb)
  [ "$program" != holdfast-node ] || packages+=(./holdfast_*.deb)
  apt_install "${packages[@]}"
  install -m 0644 ca.pem rds-ca.pem /etc/holdfast/
}

# Debian has no cfn-signal. CloudFormation refuses a signal that it does not wait for, as when a group grows.
signal() {
  local status=SUCCESS
  [ "$1" -eq 0 ] || status=FAILURE
  aws cloudformation signal-resource --stack-name "$STACK" --logical-resource-id "$resource" \
    --unique-id "$(cat /var/lib/cloud/data/instance-id)" --status "$status" || true
}

apt_install() { apt-get -o DPkg::Lock::Timeout=300 -o DPkg::Use-Pty=0 install -qq --no-install-recommends "$@"; }

secret() { aws secretsmanager get-secret-value --secret-id "$@" --query SecretString --output text; }

# uploaded_secret NAME: prints a secret of upload.sh, in the version that belongs to this archive.
uploaded_secret() { [ -e "$1.version" ] && secret "$STACK/$1" --version-id "$(cat "$1.version")"; }

# private FILE: writes standard input to a file that only the program can read.
private() { install -m 0600 -o "$program" -g "$program" /dev/stdin "$1"; }

# certificate NAME: splits the secret of upload.sh into certificate, key, and the health listener's token.
certificate() {
  local both key='/-BEGIN .*PRIVATE KEY-/,/-END .*PRIVATE KEY-/'
  both=$(uploaded_secret "$1")
  printf '%s\n' "$both" | sed "${key}d; /^health-token /d" >/etc/holdfast/tls.pem
  printf '%s\n' "$both" | sed -n "${key}p" | private /etc/holdfast/tls.key
  if [[ $both == *$'\nhealth-token '* ]]; then
    printf '%s\n' "$both" | sed -n 's/^health-token //p' | private "/etc/holdfast/${program#holdfast-}-health.token"
  fi
}

# database_password SECRET FILE HOST DATABASE ROLE: writes the password to FILE, and follows its changes.
database_password() {
  secret "$1" | private "$2"
  apt-get -o DPkg::Lock::Timeout=300 update -qq
  apt_install postgresql-client
  install -D -t /usr/local/lib/holdfast common.sh settings.sh password.sh
  cat >/etc/systemd/system/holdfast-password.service <<END
[Service]
Type=oneshot
TimeoutStartSec=50
WorkingDirectory=/usr/local/lib/holdfast
Environment=AWS_REGION=$AWS_REGION PGHOST=$3 PGDATABASE=$4 PGUSER=$5
ExecStart=/usr/local/lib/holdfast/password.sh $program $1 $2
END
  # All instances look in the same second, so that none keeps the old password for long.
  printf '%s\n' '[Timer]' OnCalendar=minutely AccuracySec=1s '[Install]' WantedBy=timers.target \
    >/etc/systemd/system/holdfast-password.timer
  systemctl enable --now holdfast-password.timer
}

# sql PASSWORD ARGUMENT...: runs psql. Without a terminal, \password reads standard input.
sql() (
  PGPASSFILE=$(mktemp --tmpdir=/run)
  trap 'rm "$PGPASSFILE"' EXIT
  printf '%s\n' "$1" | sed 's/[\\:]/\\&/g; s/^/*:*:*:*:/' >"$PGPASSFILE"
  export PGPASSFILE PGSSLMODE=verify-full PGSSLROOTCERT=/etc/holdfast/rds-ca.pem
  setsid --wait psql --quiet --no-password --set ON_ERROR_STOP=1 "${@:2}"
)

# start PORT: starts the service, and waits until /readyz on that port answers 200. Then waits until the load
# balancer uses this instance, because an update ends an old one as soon as it has the signal.
start() {
  systemctl enable --now "$program" || unready "did not start"
  if systemctl is-active --quiet holdfast-unfinished.timer; then systemctl stop holdfast-unfinished.timer; fi
  local deadline=$((SECONDS + 600))
  until curl --fail --silent --max-time 5 --output /dev/null "http://127.0.0.1:$1/readyz"; do
    [ "$SECONDS" -lt "$deadline" ] || unready "is not ready after ten minutes"
    sleep 1
  done
  local group
  for group in ${TARGET_GROUPS:-}; do
    aws elbv2 wait target-in-service --target-group-arn "$group" --targets "Id=$(cat /var/lib/cloud/data/instance-id)" ||
      fail "the load balancer does not find $program healthy: check $group and the security groups"
  done
}

unready() {
  journalctl --unit "$program" --lines 30 --no-pager >&2
  fail "$program $1: see its log above"
}
