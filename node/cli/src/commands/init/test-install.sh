#!/usr/bin/env bash
# test-install.sh FIRST RENEWED [HOLDFAST]: runs the install.sh of two folders `localhost` of one node, under a scratch root.
# The second has new certificates. With the path of the program `holdfast`, it runs all checks. The services are simulated;
# `make package-test` runs real ones. HOLDFAST_CHECKS names the only checks to run.
set -Eeuo pipefail

enter_scratch_root() {
  root=$(mktemp -d)
  trap 'rm -rf --one-file-system "$root"' EXIT
  cp -r "$1" "$root/first"
  cp -r "$2" "$root/renewed"
  cp "$0" "$root/test"
  cd "$root"
  [ -z "${3:-}" ] || touch all
  echo "${HOLDFAST_CHECKS:-}" >chosen
  touch holdfast
  # These need Postgres, Prometheus and a real signer.
  rm -f {first,renewed}/{creates-database,monitor.toml,creates-pins}
  mkdir -p dev etc host proc run/systemd/system tmp usr/bin
  for name in root holdfast-signer holdfast-node; do
    echo "$name:x:0:0::/root:" >>etc/passwd
    echo "$name:x:0:" >>etc/group
  done
  for name in holdfast-node holdfast-signer journalctl; do ln -s /host/bin/true usr/bin/$name; done
  cat >usr/bin/holdfast <<'END'
#!/bin/sh
[ ! -e /too-old ] || exit 64
[ "$1" != init ] || exec /holdfast "$@"
END
  printf '#!/bin/sh\necho "$*" >>/ran\n[ ! -e /sealed ]\n' >usr/bin/runuser
  cat >usr/bin/systemctl <<'END'
#!/bin/sh
case $* in
  restart*) echo "$*" >>/restarts; ! grep -q typo /etc/holdfast/*.toml ;;
  *able\ --now*) echo "$*" >>/timers ;;
  show*) echo HOLDFAST_SIGNER__TELEMETRY__SAMPLE_RATIO=1 ;;
  *is-enabled*) [ -e /timers ] ;;
  *is-active*) [ -e /etc/holdfast ] ;;
esac
END
  printf '#!/bin/sh\ncat /landlock\n' >usr/bin/perl
  echo 4 >landlock
  chmod +x usr/bin/{holdfast,runuser,systemctl,perl}
  ln -s /host/{bin,lib,lib64} .
  ln -s /host/{lib,lib64} usr
  ln -s /host/bin/env usr/bin
  # shellcheck disable=SC2016
  env --ignore-environment PATH=/usr/bin:/bin:/usr/sbin unshare --map-root-user --mount sh -ec \
    'mount --bind "$0" holdfast; mount --rbind /usr host; mount --rbind /dev dev; mount --rbind /proc proc
    exec chroot . /test' "${3:-/bin/true}"
}

renews() {
  /next/install.sh "$@" &>/said
  for file in /next/{signer,node}/*.{pem,key}; do cmp "$file" "/etc/holdfast/${file#/next/}"; done
  for file in /next/cli/*; do cmp "$file" "/root/.config/holdfast/${file#/next/}"; done
}

refuses() { ! /next/install.sh &>/said && grep -q "$1" /said; }

edits_stay() {
  local edited=(/etc/holdfast/{signer.toml,node.toml,node/bitcoind-password,signer/custody-file-passphrase}
    /etc/systemd/system/holdfast-signer.service.d/00-init.conf /root/.config/holdfast/cli.toml)
  for file in "${edited[@]}"; do echo '# mine' >>"$file"; done
  sed -i "1d; s|^data_dir.*|data_dir='/var/moved' # larger\napprovers = ['alice']|" signer.toml
  mv /var/lib/holdfast-signer /var/moved
  sha256sum "${edited[@]}" /ran >/sums
  for _ in 1 2; do
    renews
    sha256sum --check --quiet /sums
    for file in "${edited[@]}"; do grep -q "^kept $file" /said; done
  done
}

edits_stay_without_a_record() {
  find /etc /root -name '.*.sha256' -delete
  edits_stay
}

a_new_description_reaches_only_unedited_files() {
  renews
  echo '# mine' >>node.toml
  echo '# new' | tee -a /next/{signer.toml,node.toml,node/bitcoind-password} >/dev/null
  renews
  cmp {/next/,}signer.toml
  cmp {/first/,}node/bitcoind-password
  grep -q mine node.toml
  grep -q 'NOT in use.*node.toml.from-init' /said
  mv node.toml{.from-init,}
  renews
  cmp {/next/,}node/bitcoind-password
  [[ $(</said) != *kept* && $(stat --format %a node/bitcoind-password) == 400 ]]
}

a_rollback_is_no_edit() {
  renews
  echo '# typo' >>/next/node.toml
  refuses 'going back'
  sed -i s/typo/right/ /next/node.toml
  renews
  cmp {/next/,}node.toml
}

an_authority_of_your_own_stays() {
  sed -i 2s/^/mine/ node/*.{pem,key}
  sha256sum node/* >/sums
  /next/install.sh &>/said
  sha256sum --check --quiet /sums
}

a_certificate_of_your_own_stays() {
  echo mine | tee -a node/replica-*.pem >/dev/null
  sha256sum node/replica-* >/sums
  /next/install.sh &>/said
  sha256sum --check --quiet /sums
  cmp {/next/,}signer/signer-localhost.pem
  grep -q 'kept.*replica-localhost.pem' /said
}

nothing_is_weakened_unless_you_say_so() {
  sed -i 's/^approvers.*/approvers = ["alice", "shop"]/; s/^url = .*/url = "a:1"/' /next/signer.toml
  printf '[daily_orders_sat]\nshop = 50000\n' >>/next/signer.toml
  sed -i '/operators.roles/a shop = "invoice"' /next/node.toml
  renews --allow-weaker
  sha256sum ./*.toml /restarts >/sums
  for edit in /^approvers/d s/alice/eve/ s/50000/400000/ /50000/d /a:1/d s/invoice/spend/ '/^.operators/,/^$/d'; do
    sed -i "$edit" /next/{signer,node}.toml
    refuses 'may weaken'
    cp {signer,node}.toml /next
  done
  sed -i 's/50000/900/; s/"alice", //; s/invoice/read/' /next/{signer,node}.toml
  /next/install.sh --dry-run >/said
  grep -q 'daily_orders_sat.shop: 50000 -> 900' /said
  sha256sum --check --quiet /sums
  sed -i s/900/400000/ /next/signer.toml
  renews --allow-weaker
  grep -q 400000 signer.toml
}

a_change_that_nothing_reviews_counts_as_weaker() {
  touch /too-old
  renews
  sed -i '2a alias = "shop"' /next/node.toml
  refuses 'install the package holdfast'
  rm /too-old
  renews
  grep -q 'alias: unset -> shop' /said
}

only_moving_the_seed_changes_its_custody() {
  sed -i 's/^backend = "file"/backend = "pkcs11"/' /next/signer.toml
  refuses 'signer.toml: custody.backend: file -> pkcs11'
  /next/install.sh --dry-run --move-seed &>/said
}

only_aws_and_vault_get_the_daily_check() {
  local backend
  for backend in aws-kms aws-secretsmanager vault; do
    sed -i "/^.custody.$/{n; s/\".*\"/\"$backend\"/}" /next/signer.toml
    rm -f /timers
    renews --allow-weaker
    grep -q 'enable --now holdfast-custody-check.timer' /timers
  done
  grep -q SAMPLE_RATIO=1 /etc/systemd/system/holdfast-custody-check.service.d/00-init.conf
  rm /restarts
  echo new >/next/signer/custody-vault-login-secret_id
  touch /sealed
  if /next/install.sh --restart &>/said; then false; fi
  grep -q 'keeps running' /said
  [[ ! -e /restarts && ! -e signer/custody-vault-login-secret_id ]]
  rm /sealed
  renews
  [ "$(</restarts)" = 'restart holdfast-custody-check.service' ]
  sed -i 's/^backend = "vault"/backend = "pkcs11"/' /next/signer.toml
  : >/timers
  renews --allow-weaker
  [[ $(</timers) == *disable* && $(</timers) != *enable* ]]
  rm /timers
}

others_read_no_role_id_in_a_kept_file_or_a_backup() {
  echo 'role_id = "old"' | tee -a signer.toml >signer.toml.~1~
  chmod 0644 signer.toml*
  renews
  [ "$(stat --format %a signer.toml signer.toml.~1~ node.toml | xargs)" = '640 640 644' ]
}

a_rotation_restarts_nothing_and_is_never_undone() {
  renews
  rm /restarts
  echo certificates | tee -a /next/install/rotations /next/node/replica-* >/dev/null
  renews
  [ ! -e /restarts ]
  cp /{renewed,next}/install/rotations
  refuses 'undo a rotation'
}

no_step_of_the_authority_is_skipped_unless_you_say_so() {
  printf '%s\n' authority passwords authority >>/next/install/rotations
  refuses '2 steps'
  cmp {/first/,}signer/signer-localhost.pem
  renews --restart
}

the_databases_authority_rotates_beside_a_kept_configuration() {
  local trusted
  echo 'BEGIN CERTIFICATE-----old-' >node/postgres-ca
  echo '# mine' >>node.toml
  echo '# new' >>/next/node.toml
  for trusted in 'old new' 'new old' new; do
    xargs printf 'BEGIN CERTIFICATE-----%s-\n' <<<"$trusted" >/next/node/postgres-ca
    echo authority >>/next/install/rotations
    : >/restarts
    renews
    cmp {/next/,}node/postgres-ca
  done
  [ ! -s /restarts ]
}

an_old_kernel_is_named_before_anything_is_installed() {
  cd / && rm -r /etc/holdfast
  echo 2 >/landlock
  refuses allow-old-kernel
  [ ! -e /etc/holdfast ]
  printf '[confinement]\nrequire = false\n' >>/next/signer.toml
  renews
}

revocations_and_the_passphrase_are_never_lost() {
  seq 30 >>/next/node/ca.pem
  renews
  cp /{renewed,next}/node/ca.pem
  refuses 'revokes more'
  echo other >/next/signer/custody-file-passphrase
  refuses 'only way to a seed'
}

if [ "$0" != /test ]; then
  enter_scratch_root "$@"
  exit
fi
trap 'echo "$check failed in line $LINENO: $BASH_COMMAND" | cat - /said >&2' ERR
checks=(edits_stay edits_stay_without_a_record a_new_description_reaches_only_unedited_files a_rollback_is_no_edit
  an_authority_of_your_own_stays revocations_and_the_passphrase_are_never_lost a_certificate_of_your_own_stays)
# These do not depend on the release that has set up the machine.
[ ! -e /all ] || checks+=(nothing_is_weakened_unless_you_say_so a_rotation_restarts_nothing_and_is_never_undone
  an_old_kernel_is_named_before_anything_is_installed the_databases_authority_rotates_beside_a_kept_configuration
  a_change_that_nothing_reviews_counts_as_weaker only_moving_the_seed_changes_its_custody
  no_step_of_the_authority_is_skipped_unless_you_say_so only_aws_and_vault_get_the_daily_check
  others_read_no_role_id_in_a_kept_file_or_a_backup)
[ -z "$(</chosen)" ] || read -ra checks </chosen
check='the first install'
/first/install.sh &>/said
[ "$(cat /first/signer/*.key)" != "$(cat /renewed/signer/*.key)" ]
touch /var/lib/holdfast-signer/node_id
mkdir /installed
cp -a /etc /root /var /installed
for check in "${checks[@]}"; do
  cd /
  rm -rf /etc/holdfast /etc/systemd/system/holdfast-* /root/.config/holdfast /var/{lib/holdfast-signer,moved} /next
  cp -a /installed/* /
  cp -r /renewed /next
  cd /etc/holdfast
  "$check"
done
