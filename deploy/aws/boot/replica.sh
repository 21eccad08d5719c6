#!/bin/bash
# The first start of a replica.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=common.sh
. ./common.sh

begin ReplicaGroup holdfast-node
certificate replica
database_password "$NODE_SECRET" /etc/holdfast/postgres.password "$NODE_HOST" holdfast holdfast
uploaded_secret bitcoind | private /etc/holdfast/bitcoind.password
# LND does not redial a host name. A Network Load Balancer keeps its addresses.
addresses=${ANNOUNCE:-$(getent ahostsv4 "$PEER_BALANCER" | cut -d ' ' -f 1 | sort --unique)} ||
  fail "$PEER_BALANCER has no address: check the VPC's DNS, or set the parameter Announce"
node_settings "$addresses" >/etc/holdfast/node.toml
start 9737
