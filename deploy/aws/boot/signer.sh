#!/bin/bash
# signer.sh 1|2: the first start of a signer. Only signer 1 of a node that has never had a seed creates keys.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=common.sh
. ./common.sh
# shellcheck source-path=SCRIPTDIR source=watchtower.sh
. ./watchtower.sh

readonly SEALED=/var/lib/holdfast-signer/seed.sealed

signer() { runuser -u holdfast-signer -- holdfast-signer "$@"; }

# A newer signer may store records in the guard that an older one refuses. If the update then failed, CloudFormation
# would return to the old instances, and none of them could sign. So they must run this version before we touch the guard.
# A signer that does not answer is no reason to stop, because an update is the way to replace it.
refuse_older_signers() {
  local ours theirs host
  # The retry of a failed creation finds a seed, but no names. If we asked for both, DNS would remember for 15 minutes
  # that they are missing, and the first replicas would reach no signer.
  getent hosts "signer-1.$STACK.holdfast.internal" >/dev/null || return 0
  ours=$(holdfast-signer --version | cut -d ' ' -f 2)
  for host in signer-{1,2}."$STACK".holdfast.internal; do
    theirs=$(curl --fail --silent --max-time 5 --retry 3 --retry-connrefused --header 'Host: localhost' "http://$host:9912/metrics" |
      sed -n 's/^holdfast_signer_build_info{version="\([^"]*\)".*/\1/p') || continue
    dpkg --compare-versions "${theirs//-/\~}" ge "${ours//-/\~}" ||
      fail "$host runs $theirs, which may refuse the guard of $ours after a rollback:" \
        "install the new holdfast-signer package on both running signers, and update the stack again"
  done
}

begin "Signer$1" holdfast-signer
certificate "signer-$1"
database_password "$GUARD_SECRET" /etc/holdfast/guard-password "$GUARD_HOST" holdfast_guard holdfast_signer
signer_settings >/etc/holdfast/signer.toml
configure_watchtower
install -D -m 0644 /usr/share/holdfast/examples/holdfast-signer.service.d/aws.conf \
  /etc/systemd/system/holdfast-signer.service.d/aws.conf
systemctl daemon-reload
install -d -m 0700 -o holdfast-signer -g holdfast-signer /var/lib/holdfast-signer

# Versions include a seed that somebody has deleted. If S3 does not answer, the script ends here.
seeds=$(aws s3api list-object-versions --bucket "$SEED_BUCKET" --output json \
  --query 'length([Versions, DeleteMarkers][])')
if [ "$seeds" != 0 ]; then
  # Each update begins with signer 1. In a new stack, signer 2 would make DNS remember that its own name is missing.
  [ "$1" != 1 ] || refuse_older_signers
  aws s3 cp "s3://$SEED_BUCKET/seed.sealed" - | private "$SEALED" ||
    fail "cannot read s3://$SEED_BUCKET/seed.sealed: restore its earlier version, or copy it there from a signer"
  signer join
elif [ "$1" = 1 ]; then
  ./databases.sh
  # Refuses a guard that belongs to a node.
  signer init
  # Before the service starts, so that no money depends on this disk.
  aws s3api put-object --bucket "$SEED_BUCKET" --key seed.sealed --body "$SEALED" --if-none-match '*' >/dev/null
else
  fail "s3://$SEED_BUCKET has no seed.sealed: copy it there from signer 1"
fi
signer pins >/etc/holdfast/pins.toml
start 9912
systemctl enable --now holdfast-custody-check.timer
# The signer works, so a failure here must not undo the stack's update. The doctor reports it.
systemctl start holdfast-custody-check.service || echo "warning: the daily check of the KMS key has failed" >&2

if ! await_watchtower 9912; then
  # A seed does not show that the node has run, because a failed creation leaves one behind. The first leader's term does.
  if has_metric 9912 'holdfast_signer_newest_term 0'; then unready "cannot act as a watchtower"; fi
  # A running node needs this signer anyway.
  echo "warning: the watchtower cannot act, so a loss bound may not hold: 'holdfast doctor' says why" >&2
fi
