# shellcheck shell=bash
# Reads and compares configurations. When in doubt, a change to a protection counts as weakening it.

weaker=()

# Prints `table.key value` for each key. It knows the TOML that init writes, and the usual edits.
flatten() {
  local line table='' number=0
  while read -r line || [ -n "$line" ]; do
    if [[ $line =~ ^\[\[([^]]+)\]\] ]]; then
      table=${BASH_REMATCH[1]}.$((++number)).
    elif [[ $line =~ ^\[([^]]+)\] ]]; then
      table=${BASH_REMATCH[1]}.
    elif [[ $line =~ ^([^#=\ ]+)\ *=\ *(\"([^\"]*)\"|\'([^\']*)\'|([^#]*[^#[:space:]])) ]]; then
      echo "$table${BASH_REMATCH[1]} ${BASH_REMATCH[3]}${BASH_REMATCH[4]}${BASH_REMATCH[5]}"
    fi
  done <"$1"
}

setting() { flatten "$1" | sed -n "s/^$2 //p"; } # setting <file> <table.key>

# Prints each difference, and adds to $weaker.
compare_settings() { # compare_settings <program> <old file> <new file>
  local -A before=() after=()
  local key value change
  while read -r key value; do before[$key]=$value; done < <(flatten "$2")
  while read -r key value; do after[$key]=$value; done < <(flatten "$3")
  local unlisted_before unlisted_after
  unlisted_before=$(unlisted "$2") unlisted_after=$(unlisted "$3")
  if [ "$1" = node ]; then before[operators.unlisted]=$unlisted_before after[operators.unlisted]=$unlisted_after; fi
  while read -r key; do
    [ "${before[$key]:-}" != "${after[$key]:-}" ] || continue
    change="$key: ${before[$key]:-unset} -> ${after[$key]:-unset}"
    echo "  $change"
    is_as_safe "$1.$key" "${before[$key]:-}" "${after[$key]:-}" || weaker+=("$1.toml: $change")
  done < <(printf '%s\n' "${!before[@]}" "${!after[@]}" | sort -u)
}

is_as_safe() { # is_as_safe <program.table.key> <old value> <new value>
  case $1 in
    signer.operators | signer.approvers) [ -z "$2" ] || { [ -n "$3" ] && is_subset "$3" "$2"; } ;;
    node.channels.allowed_peers) [ -z "$(items "$2")" ] || { [ -n "$(items "$3")" ] && is_subset "$3" "$2"; } ;;
    signer.rules.destinations | node.channels.zero_conf_peers | signer.confinement.*_p*s) is_subset "$3" "$2" ;;
    signer.daily_orders_sat.* | signer.rules.max_daily_loss_sat | node.wallet.ceiling_sat) [ -z "$2" ] || is_at_most "$3" "$2" ;;
    signer.rules.daily_funding_sat | signer.rules.dust_exposure_sat) is_at_most "$3" "$2" ;;
    signer.rules.defended_* | node.wallet.reserve_* | node.wallet.deposit_confirmations) is_at_most "$2" "$3" ;;
    signer.confinement.require) [ "$3" != false ] ;;
    signer.confinement.allow_*) [ "$3" != true ] ;;
    signer.rules.* | signer.data_dir) false ;;
    node.channels.max_push_sat) is_at_most "${3:-0}" "${2:-0}" ;;
    node.channels.max_*) is_at_most "$3" "$2" ;;
    node.channels.min_*) is_at_most "$2" "$3" ;;
    node.channels.accept_*) [ "$2" != false ] ;;
    node.routing.avoid_nodes) is_subset "$2" "$3" ;;
    node.peers.leave_backup) [ "$3" != false ] ;;
    signer.bitcoind.url) [[ -n $3 && ($2 != https:* || $3 == https:*) ]] ;;
    *.postgres.url) [[ ! $3 =~ sslmode=(disable|verify-ca) || $2 == *"${BASH_REMATCH[0]}"* ]] ;;
    *url) [[ $2 != https:* || ${3:-https:} == https:* ]] ;;
    *ca_file) [ -n "$3" ] ;;
    signer.guard.backend) [ "$2" != postgres ] ;;
    node.operators.*) (($(rank "${3:-$unlisted_after}") <= $(rank "${2:-$unlisted_before}"))) ;;
    *.postgres.copies) [ "$3" = standby ] || [ "$2" = one ] ;;
    *.postgres.tls) [[ $3 != disable && $3 != verify-ca ]] ;;
    *.health?listen) [[ $2 != 127.* || ${3:-127.} == 127.* ]] ;;
    *.pins | gateway.webhooks.*.scope) [ -z "$2" ] ;;
    gateway.receipts) [ "$2" != true ] ;;
    *.tor.mode) [ "$2" != all ] ;;
  esac
}

# The role of an operator whom node.toml does not name.
unlisted() {
  if grep -q '^\[operators' "$1"; then setting "$1" operators.unlisted | grep . || echo none; else echo admin; fi
}
rank() { case $1 in none) echo 0 ;; read) echo 1 ;; invoice) echo 2 ;; spend) echo 3 ;; *) echo 4 ;; esac }
items() { tr -s '[]", ' '\n' <<<"$1" | sed '/^$/d' | sort -u; }
is_subset() { [ -z "$(comm -23 <(items "$1") <(items "$2"))" ]; }
is_at_most() { [[ $1 =~ ^[0-9]+$ && $2 =~ ^[0-9]+$ ]] && ((10#$1 <= 10#$2)); }
