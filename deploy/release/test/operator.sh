# shellcheck shell=bash
# What the scenarios do as the node's operator. Needs common.sh and neighbours.sh.

GATEWAY=https://localhost:9740

run_steps() {
  [ "$HOSTNAME" = holdfast-test ] || die 64 "this would change your machine: run test-packages.sh"
  trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
  trap '[ $? -eq 0 ] || journalctl --no-pager --output cat --lines 40 --unit "holdfast-*" --unit "shop-*" >&2' EXIT
  local step
  for step; do
    "$step"
    echo "ok: ${step//_/ }"
  done
  echo "$# passed, 0 failed"
}

prepare_machine() {
  start_bitcoind
  useradd --create-home operator --no-user-group --shell /bin/bash
  echo 'operator ALL = (ALL) NOPASSWD: ALL' >/etc/sudoers.d/operator
  install -m 600 -o operator /root/bitcoind.password /home/operator/
}

as_operator() { runuser --login operator --command "set -exo pipefail; $(printf '%s\n' "$@")"; }

# Runs a block of commands from the manual, on regtest.
page() { # page <name> <heading> [<number of the block> [<sed script>]]
  local commands
  commands=$(block sh "$@") || return
  as_operator "$commands"
}

block() { # block <language> <arguments of page>...
  local text
  text=$(awk -v start="^\`\`\`$1" -v heading="$3" -v wanted="${4:-1}" '
    /^```$/ { inside = 0 }
    inside { print; next }
    /^#+ / { sub(/^#+ /, ""); here = $0 == heading }
    here && $0 ~ start { inside = ++number == wanted }' "/opt/test/how-to/$2.md")
  [ -n "$text" ] || die 1 "$2.md has no such block under '$3'"
  sed -e s/signet/regtest/ -e "${5:-}" <<<"$text"
}

# shellcheck disable=SC2120
fill_wallets() { # fill_wallets [<address of the watchtower's reserve>]
  mine 1 "$(us address)"
  mine 1 "$(shop address)"
  mine 1 "${1:-$(signer reserve address)}"
  mine 100
  wait_for 'our coins' holds '.onchain_spendable_sat > 0' us balance
  wait_for "the shop's coins" holds '.onchain_spendable_sat > 0' shop balance
}

open_channel() { # open_channel <opener> <peer> <the peer's port> [<its address>]
  quietly "$1" channel open "$("$2" info --json | jq -r .node_id)@${4:-127.0.0.1}:$3" 1000000sat
  confirm
  await_channel
}

await_channel() {
  wait_for 'a usable channel' holds 'any(.channels[]; .usable)' us channel list
  wait_for "the shop's side of it" holds 'any(.channels[]; .usable)' shop channel list
}

confirm() {
  wait_for 'a transaction' has_mempool
  mine 6
}

has_mempool() { bitcoin getrawmempool '[]' | jq --exit-status 'length > 0'; }

pay_now() { quietly holds '.status == "succeeded"' us pay "$(shop invoice create "${1}sat" coffee)"; }

pay() {
  await_channel
  pay_now 5000
}

gateway() { # gateway <path> [<curl's options>]...
  curl --silent --show-error --fail-with-body --config /home/operator/shop.curl "$GATEWAY$1" "${@:2}"
}

get_paid() { # get_paid <satoshi>
  local invoice hash
  invoice=$(gateway /v1/invoices --data "{\"value\": $1}")
  hash=$(jq -r .r_hash <<<"$invoice" | base64 --decode | od -An -v -tx1 | tr -d ' \n')
  quietly holds '.status == "succeeded"' shop pay "$(jq -r .payment_request <<<"$invoice")"
  wait_for 'the gateway to report the payment' is_settled "$hash"
}

is_settled() { gateway "/v1/invoice/$1" | jq --exit-status .settled; }

prometheus_says() { curl --silent --fail "http://127.0.0.1:9742/api/v1/$1" | jq --exit-status ".data | $2"; }

monitor_watches() { # monitor_watches [<number of targets>]
  quietly prometheus_says rules 'any(.groups[].rules[]; .name == "HoldfastDeadlineNear")'
  expect_unit holdfast-export.timer ActiveState active
  systemctl start holdfast-export
  quietly jq --exit-status '.channels | length == 1' /var/lib/holdfast-monitor/channels.json
  wait_for 'all targets' prometheus_says targets "[.activeTargets[].health] == [range(${1:-4}) | \"up\"]"
  wait_for "the export's time" prometheus_says 'query?query=time()-holdfast_export_timestamp_seconds' '.result[0].value[1] | tonumber < 300'
}

refused() { # refused <words of the error> <command>...
  local said
  if said=$("${@:2}" 2>&1) || [[ $said != *"$1"* ]]; then die 1 "expected '$1' from ${*:2}: $said"; fi
}

signer() { env --chdir=/ runuser --user holdfast-signer -- holdfast-signer "$@"; }

us() { runuser --user operator -- holdfast "$@"; }

holds() { # holds <jq condition> <command>...
  local answer
  answer=$("${@:2}" --json) && echo "$answer" && jq --exit-status "$1" <<<"$answer"
}

unit() { systemctl show --value --property "$2" "$1"; }

expect_unit() { [ "$(unit "$1" "$2")" = "$3" ] || die 1 "$2 of $1 is $(unit "$1" "$2"), and not $3"; }

apt_get() { quietly apt-get --yes --no-install-recommends "$@"; }

quietly() {
  local said
  said=$("$@" 2>&1) || { echo "$said" >&2; return 1; }
}
