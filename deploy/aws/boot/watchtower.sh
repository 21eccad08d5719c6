# shellcheck shell=bash
# The watchtower's part of signer.sh. WATCHTOWER_HOST is empty if the stack has no watchtower.

# configure_watchtower: fetches the login at the signer's own bitcoind.
configure_watchtower() {
  if [ -z "${WATCHTOWER_HOST:-}" ]; then
    echo "warning: this signer is no watchtower, so a loss bound does not hold: set the parameter WatchtowerHost" >&2
    return
  fi
  # Not a systemd credential, because commands such as `reserve withdraw` need the login too.
  uploaded_secret watchtower | private /etc/holdfast/watchtower.login ||
    fail "cannot read the secret $STACK/watchtower: put watchtower.login into the folder, and run upload.sh"
}

# await_watchtower PORT: waits until the watchtower, if there is one, has finished a round with all rights at bitcoind.
# /readyz does not show that, because a signer signs without its bitcoind.
await_watchtower() {
  [ -n "${WATCHTOWER_HOST:-}" ] || return 0
  local deadline=$((SECONDS + 180))
  until has_metric "$1" 'holdfast_signer_watchtower_up 1'; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 1
  done
}

# has_metric PORT LINE: succeeds if the signer's metrics have that line.
has_metric() { curl --fail --silent --max-time 5 "http://127.0.0.1:$1/metrics" | grep -x "$2" >/dev/null; }
