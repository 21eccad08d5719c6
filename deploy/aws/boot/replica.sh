#!/bin/bash
# The first start of a replica.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=common.sh
. ./common.sh

begin ReplicaGroup holdfast-node
certificate replica
database_password "$NODE_SECRET" /etc/holdfast/postgres.password "$NODE_HOST" holdfast holdfast
secret "$STACK/bitcoind" | private /etc/holdfast/bitcoind.password
# LND does not redial a host name. A Network Load Balancer keeps its addresses.
addresses=${ANNOUNCE:-$(getent ahostsv4 "$PEER_BALANCER" | cut -d ' ' -f 1 | sort --unique)} ||
  fail "$PEER_BALANCER has no address: check the VPC's DNS, or set the parameter Announce"
configure node.toml "network = \"$NETWORK\"
instance = \"%H\"" <<END
[postgres]
host = "$NODE_HOST"
database = "holdfast"
user = "holdfast"
password_file = "postgres.password"
ca_file = "rds-ca.pem"
copies = "managed"

[signer]
endpoints = ["signer-1.$STACK.holdfast.internal:9911", "signer-2.$STACK.holdfast.internal:9911"]

[bitcoind]
url = "$BITCOIND"
user = "$BITCOIND_USER"
password_file = "bitcoind.password"

[peers]
announce = [$(xargs printf '"%s:9735",' <<<"$addresses")]

[fronts]
listen = "0.0.0.0:9738"

[api]
listen = "0.0.0.0:9736"

[health]
listen = "0.0.0.0:9737"
END
# TOML allows a table only once, so an operator who accepts other risks must add this one.
grep --quiet --extended-regexp '^[^#]*acknowledged|^doctor *=' node.toml || cat >>/etc/holdfast/node.toml <<END

[doctor.acknowledged]
standby-fronts = "a load balancer sends the fronts to the leader"
END
start 9737
