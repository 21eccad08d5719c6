#!/usr/bin/env bash
# Lints the chart with each example, and checks that wrong values get an error that names them. Needs no cluster.
set -euo pipefail
cd "$(dirname "$0")/.."
helm=$(check/tools.sh helm)/helm
# The values that `holdfast init` adds to the examples. run.sh uses the real ones.
from_init=(--set-json 'network="regtest",signers=["signer.example:9911"],tls.certManager.domain="holdfast.internal"')

# gives EXAMPLE TEXT OPTION...: with these options, helm renders the text. refuses: it fails with the text.
gives() { expect template 0 "$@"; }
refuses() { expect template 1 "$@"; }
# warns TEXT OPTION...: the notes after an install have the text. `helm template` prints no notes.
warns() { expect install 0 operators "$@" --dry-run=client; }
expect() {
  local command=$1 output status=0
  shift
  output=$("$helm" "$command" it holdfast "${from_init[@]}" --values "examples/$2.yaml" "${@:4}" 2>&1) || status=$?
  [[ $status -eq $1 && $output == *"$3"* ]] && return
  echo "with ${*:4}, helm should exit with $1 and print '$3', but exits with $status: $(head -n 20 <<<"$output")" >&2
  exit 1
}

gateways=(--values examples/gateways.yaml --set gateways.enabled=true)
for example in examples/{operators,secrets}.yaml; do
  "$helm" lint --quiet --strict holdfast "${from_init[@]}" --values "$example"
  "$helm" lint --quiet --strict holdfast "${from_init[@]}" --values "$example" "${gateways[@]}"
done

refuses secrets "'/network': value must be one of" --set network=mainnet
refuses secrets "'cuont' not allowed" --set replicas.cuont=3
refuses secrets "'/signers/0'" --set 'signers={no-port.example}'
refuses secrets "'/bitcoind/url'" --set bitcoind.url=user:password@chain.example:8332
refuses secrets "'/networkPolicy/clients/0'" --set-json 'networkPolicy.clients=[{}]'
refuses secrets 'set signers to' --set-json 'signers=[]'
refuses secrets 'set postgres.hosts' --set postgres.caSecret=
refuses secrets 'must differ' --set tls.frontSecret=replica-tls
refuses secrets 'with postgres.cloudNativePG, remove' --set postgres.cloudNativePG.enabled=true
# In a NetworkPolicy, an empty list would allow every address.
refuses secrets 'set networkPolicy.postgres' --set-json 'networkPolicy.postgres=[]'
refuses operators 'set networkPolicy.signers' --set-json 'networkPolicy.signers=[]'
refuses operators "'/networkPolicy/dns'" --set-json 'networkPolicy.dns=[]'
refuses operators 'with tls.certManager, remove' --set tls.replicaSecret=mine
refuses operators 'raise fronts.autoscaling.max' --set fronts.count=30
refuses operators 'set fronts.resources.requests.cpu' --set fronts.resources.requests.cpu=null
for key in image operatorSecret filesSecret; do refuses operators "set gateways.$key" "${gateways[@]}" --set "gateways.$key="; done
refuses secrets "'/networkPolicy/gatewayClients/0'" --set-json 'networkPolicy.gatewayClients=[{}]'

cnpg=postgres.cloudNativePG
refuses operators 'needs backups' --set network=bitcoin
refuses operators 'needs backups' --set "network=bitcoin,$cnpg.spec.plugins[0].name=other,$cnpg.spec.backup.retentionPolicy=30d"
gives operators 'kind: Cluster' --set network=bitcoin --is-upgrade
gives operators 'kind: Cluster' --set "network=bitcoin,$cnpg.withoutBackups=true"
gives operators 'kind: Cluster' --set "network=bitcoin,$cnpg.spec.bootstrap.recovery.source=old"
gives secrets 'name: it-health' --set network=bitcoin
gives operators $'immediate: true\n  method: plugin\n  pluginConfiguration: {name: "barman"}' \
  --set "network=bitcoin,$cnpg.spec.plugins[0].name=barman,$cnpg.spec.plugins[0].isWALArchiver=true"
snapshots=$cnpg.spec.backup.volumeSnapshot
refuses operators 'need online: false' --set "network=bitcoin,$snapshots.className=ours"
refuses operators 'need online: false' --set "network=bitcoin,$snapshots.online=true"
gives operators 'method: volumeSnapshot' --set "network=bitcoin,$snapshots.online=false"
gives operators 'method: plugin' \
  --set "network=bitcoin,$snapshots.className=ours,$cnpg.spec.plugins[0].name=barman,$cnpg.spec.plugins[0].isWALArchiver=true"
# An existing node keeps the snapshots that it has, and gets a warning.
gives operators 'method: volumeSnapshot' --set "network=bitcoin,$snapshots.className=ours" --is-upgrade
warns 'has no backups'
warns 'may not restore' --set "$snapshots.className=ours"
warns 'CloudNativePG 1.32' --set "network=bitcoin,$cnpg.spec.backup.barmanObjectStore.destinationPath=s3://ours"

gives operators 'dataDurability: required' --set postgres.cloudNativePG.spec.postgresql.synchronous.dataDurability=preferred
gives operators 'number: 2' --set postgres.cloudNativePG.spec.postgresql.synchronous.number=2
gives operators 'ports: [{port: 443}]' --set bitcoind.url=https://chain.example:443/
gives operators 'ports: [{"port":1},{"port":2}]' --set 'signers={a:1,b:1,[2001:db8::1]:2}'
gives operators '"192.168.0.0/16","198.51.100.7/32"' --set 'networkPolicy.signers[0].ipBlock.cidr=198.51.100.7/32'
gives operators 'value: "[\"10.0.9.0/24\"]"' --set 'peers.balancers={10.0.9.0/24}'
gives operators 'name: RUST_LOG' --set 'replicas.env[0].name=RUST_LOG,replicas.env[0].value=debug'
gives operators 'port: 9050' --set-json 'networkPolicy.frontEgress=[{"ports":[{"port":9050}]}]'
gives operators 'primaryUpdateMethod: switchover'
gives operators 'terminationGracePeriodSeconds: 615' "${gateways[@]}" --set gateways.drainMinutes=10
gives operators $'requiredDuringSchedulingIgnoredDuringExecution:\n      - labelSelector:\n          matchLabels:\n            cnpg.io/cluster: it-postgres'
gives operators 'commonName: "kubernetes.lightning.example"'
gives operators $'name: "authority"\n                  items:\n                    - {key: ca.crt'
gives secrets $'name: "front-tls"\n                  items:\n                    - {key: ca.crt'
gives secrets $'{"cidr":"169.254.0.0/16"}}]\n      ports: [{port: 53, protocol: UDP}, {port: 53}]'
aws=service.beta.kubernetes.io/aws-load-balancer
gives secrets "{\"$aws-scheme\":\"internet-facing\"}"
for own in "{\"$aws-scheme\":\"internal\"}" "{\"$aws-internal\":\"true\"}"; do
  gives secrets "annotations: $own" --set-json "peers.annotations=$own"
done
# shellcheck disable=SC2016 # These are the fences of a block in Markdown.
eks=$(sed -n '/^```yaml/,/^```$/{/^```/!p}' README.md)
gives secrets "\"$aws-type\":\"nlb\"" --values - <<<"$eks"
gives secrets "\"$aws-eip-allocations\":\"eipalloc-" --values - <<<"$eks"
# Without clients, the gateways' policy must have no rule: one with an empty list would admit everybody.
gives secrets $'ingress:\n  egress:' "${gateways[@]}" --set-json 'networkPolicy.gatewayClients=[]'

rendered=$("$helm" template it holdfast "${from_init[@]}" --values examples/secrets.yaml)
[[ $rendered != *gateway* ]] || { echo 'the chart renders gateways although they are off' >&2; exit 1; }
