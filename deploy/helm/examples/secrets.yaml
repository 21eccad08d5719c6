# You have a database, and use the certificates from `holdfast init`.
# `holdfast init` writes the other values, from machines.toml.
bitcoind: {url: "chain.example:18443", passwordSecret: bitcoind}
postgres:
  hosts: [db.example]
  database: shop
  user: shop
  passwordSecret: postgres
  caSecret: postgres
tls: {replicaSecret: replica-tls, frontSecret: front-tls}
peers:
  announce: [203.0.113.2:9735]
replicas:
  image: registry.example/holdfast-node:0.10.0
  count: 2
fronts:
  image: registry.example/holdfast-front:0.10.0
  autoscaling: {enabled: false}
networkPolicy:
  signers: [ipBlock: {cidr: 10.0.1.0/24}]
  bitcoind: [ipBlock: {cidr: 10.0.2.0/24}]
  postgres: [ipBlock: {cidr: 10.0.3.0/24}]
  clients: [podSelector: {matchLabels: {app: till}}]
