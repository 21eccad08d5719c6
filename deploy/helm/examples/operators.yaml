# CloudNativePG runs the database, and cert-manager renews the certificates.
# `holdfast init` writes the other values, from machines.toml.
bitcoind: {url: "chain.example:18443", passwordSecret: bitcoind}
postgres:
  cloudNativePG: {enabled: true}
tls:
  caSecret: authority
  certManager:
    enabled: true
    commonName: kubernetes.lightning.example
    issuerRef: {name: holdfast}
peers:
  announce: [203.0.113.1:9735]
replicas:
  image: registry.example/holdfast-node:0.10.0
fronts:
  image: registry.example/holdfast-front:0.10.0
networkPolicy:
  signers: [ipBlock: {cidr: 10.0.1.0/24}]
  bitcoind: [ipBlock: {cidr: 10.0.2.0/24}]
  clients: [podSelector: {matchLabels: {app: till}}]
  monitoring: [namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}]
