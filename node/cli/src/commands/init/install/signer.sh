# shellcheck shell=bash
# Sets up a signer, and creates, joins or moves its keys.

readonly PASSPHRASE=signer/custody-file-passphrase

unit_environment() { systemctl show --value --property Environment holdfast-signer; }

# A token's library may need the variables of the service's drop-ins. systemctl quotes them for a shell.
signer_command() (
  eval "export PATH $(unit_environment)"
  as holdfast-signer holdfast-signer "$@"
)

review_signer() {
  local used installed=/etc/holdfast/$PASSPHRASE login
  used=$(effective signer)
  data=$(absolute "$(setting "$used" data_dir | grep . || setting signer.toml data_dir)")
  [[ $(setting "$used" confinement.require) == false || $(unit_environment) == *CONFINEMENT__REQUIRE=false* ]] ||
    systemctl --quiet is-active holdfast-signer || need_landlock
  login=$(setting "$used" bitcoind.login_file)
  [[ $login != /* || $login == /run/credentials/* ]] || need_cookie holdfast-signer "$login"
  if would_create_keys && had_keys && ! has_option --no-keys; then
    die "nothing was changed, because this node's keys are missing from $data. Mount their disk, or copy seed.sealed from" \
      "another signer into this folder. Otherwise pass --no-keys, and run 'holdfast-signer recover', or its 'init' for a new node"
  fi
  if changes_passphrase; then
    echo "will encrypt the seed with the new passphrase"
  elif [[ -e $PASSPHRASE && -e $installed ]] && ! cmp -s $PASSPHRASE $installed && ! is_recorded $installed $PASSPHRASE; then
    if is_recorded $installed || ! has_any_of /etc/holdfast/signer/ca.pem signer/ca.pem; then
      die "$installed differs from this folder's, and may be the only way to a seed: use the folder that set up this machine"
    fi
  fi
  if has_option --move-seed; then
    [[ $used == signer.toml && -e $data/node_id ]] ||
      die "--move-seed needs a signer with keys, and a signer.toml without edits: see 'holdfast init --adopt'"
    # The new passphrase would replace the old one's file, which `rewrap` lists for removal.
    ! changes_passphrase || die "a new passphrase needs no --move-seed: run this again without it"
    echo "will move the seed to $(setting signer.toml custody.backend)"
  fi
}

would_create_keys() { [[ -e creates-keys && ! -e seed.sealed && ! -e $data/seed.sealed && ! -e $data/node_id ]]; }
had_keys() { [[ -e /etc/holdfast/signer/.started || -s /etc/holdfast/pins.toml || -s pins.toml ]]; }

# System call 444 is landlock_create_ruleset, which tells its version. Every Debian has this much of Perl.
need_landlock() {
  local version
  version=$(perl -e 'print syscall(444, 0, 0, 1)' 2>/dev/null) || return 0
  ((version >= 4)) ||
    die "the signer confines itself with the Landlock of Linux 6.7, which this kernel ($(uname -r)) lacks. Nothing was installed." \
      "Boot a newer one (Debian 12 has it in bookworm-backports), or accept less confinement: pass --allow-old-kernel to" \
      "holdfast init, which is 'confinement.require = false' in [signer] of machines.toml"
}

changes_passphrase() {
  [[ -e $PASSPHRASE && -e /etc/holdfast/$PASSPHRASE ]] && is_rotating passphrase /etc/holdfast/signer &&
    ! cmp -s $PASSPHRASE /etc/holdfast/$PASSPHRASE
}

# Runs a signer's command that can read this folder's files as signer-next, beside the installed ones.
with_next() {
  local next=/etc/holdfast/signer-next status=0 file
  install -d -m 0750 -g holdfast-signer $next
  install -m 0400 -o holdfast-signer -t $next signer/*
  # A login that you have replaced by hand stays in use.
  for file in /etc/holdfast/signer/custody-vault-*; do
    is_ours "$file" || install -m 0400 -o holdfast-signer -t $next "$file"
  done
  sed 's|= "signer/|= "signer-next/|' "$(effective signer)" | install -m 0644 /dev/stdin $next.toml
  signer_command "$@" || status=$?
  rm -r $next $next.toml
  return $status
}

# SoftHSM looks in the user's home, so the service and `sudo -u holdfast-signer` need no variable.
link_softhsm() {
  local link=/var/lib/holdfast-signer/.config/softhsm2/softhsm2.conf
  [[ -e /etc/holdfast/softhsm2.conf && -d /var/lib/holdfast-signer && ! -e $link ]] || return 0
  as holdfast-signer mkdir -p "${link%/*}"
  as holdfast-signer ln -s /etc/holdfast/softhsm2.conf $link
}

install_signer() {
  install -d -m 0700 -o holdfast-signer -g holdfast-signer "$data"
  link_softhsm
  if has_option --move-seed; then
    with_next rewrap --in-place --from /etc/holdfast/signer.toml --to /etc/holdfast/signer-next.toml ||
      die "cannot move the seed, so the signer keeps its configuration"
    echo "this script restarts the signer now, so only the last of these steps is yours"
  elif changes_passphrase && [ -e "$data/node_id" ]; then
    with_next change-secret --new-file "/etc/holdfast/${PASSPHRASE/signer/signer-next}" ||
      die "cannot change the passphrase: remove the cause, and run this again"
    record /etc/holdfast/$PASSPHRASE
  elif asks_only_at_start "$(effective signer)" && systemctl --quiet is-active holdfast-signer; then
    with_next check-custody --dry-run --config /etc/holdfast/signer-next.toml ||
      die "the signer could not start again, so it keeps running with its settings: remove the cause, and run this again"
  fi
  configure signer
  if has_option --no-keys; then
    if [ -e creates-keys ]; then
      echo "give the signer its keys with sudo -u holdfast-signer holdfast-signer, and run this again without --no-keys"
    else
      echo "give this machine access to the first signer's keys, and run this again without --no-keys: it then joins the node"
    fi
    exit
  elif [ -e "$data/node_id" ]; then
    echo "the keys exist already"
  elif would_create_keys && [ "$(setting /etc/holdfast/signer.toml guard.backend)" = postgres ] &&
    signer_command join &>/dev/null; then
    # A custody without a sealed seed, such as Secrets Manager, leaves no sign on a new machine that the node exists.
    echo "joined the node in the guard's database"
  elif would_create_keys; then
    local node_id
    node_id=$(signer_command init) ||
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
    if ! signer_command join >/dev/null; then
      [ -z "$copy" ] || rm "$copy"
      die "this signer cannot join. If seed.sealed is missing or wrong, copy it from $data on another signer into this folder"
    fi
  fi
  start signer
  if [ -e creates-pins ]; then save_pins; fi
  schedule_custody_check
}

# A signer asks AWS or Vault only at its start. It tests the other backends by itself while it runs.
asks_only_at_start() { [[ $(setting "$1" custody.backend) =~ ^(aws-.*|vault)$ ]]; } # asks_only_at_start <configuration>

schedule_custody_check() {
  local unit=holdfast-custody-check variables
  if ! asks_only_at_start /etc/holdfast/signer.toml; then
    if systemctl --quiet is-enabled $unit.timer 2>/dev/null; then systemctl --quiet disable --now $unit.{timer,service}; fi
    return
  fi
  variables=$(unit_environment)
  install -d /etc/systemd/system/$unit.service.d
  put update /etc/systemd/system/$unit.service.d/00-init.conf 0644 <<END
# The variables of holdfast-signer.service.
[Service]
Environment=${variables//%/%%}
END
  systemctl daemon-reload
  systemctl --quiet enable --now $unit.timer
  # Unlike `start`, this does not wait for the next attempt of a check that has failed.
  systemctl restart $unit.service ||
    notes+="the signer runs, but the check of its custody fails, so it may not start again: see 'journalctl --unit $unit'"$'\n'
}

# With them, gateways and operators check each invoice and address that a replica gives them.
save_pins() {
  local pins file
  if ! pins=$(signer_command pins); then
    [ -s /etc/holdfast/pins.toml ] ||
      die "save the output of 'holdfast-signer pins' as /etc/holdfast/pins.toml, and run this again: docs/how-to/install.md"
    pins=$(</etc/holdfast/pins.toml)
  fi
  for file in {.,/etc/holdfast}/pins.toml; do install -m 0644 /dev/stdin "$file" <<<"$pins"; done
  [ -e cli.toml ] || echo "copy /etc/holdfast/pins.toml into the folder of each new gateway and operator"
}
