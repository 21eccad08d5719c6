# docs/how-to/kubernetes.md explains how to install this chart. All Secrets are in the release's namespace.
# `holdfast init` writes network, signers, tls.certManager.domain, gateways.enabled and each `config`, with roles and pins.

# Required: bitcoin, testnet4, signet or regtest. You cannot change it later.
network: ""

# Required: host:port of each signer. The signers run on machines of their own.
signers: []

bitcoind:
  # Required: host:port or https://host:port. A name with several addresses stands for several bitcoinds.
  url: ""
  user: holdfast
  # Required: a Secret with the key `password`.
  passwordSecret: ""

# Either name a database that you have, or turn on cloudNativePG.
postgres:
  # The primary and its standbys, or one name that always leads to the primary.
  hosts: []
  port: 5432
  database: holdfast
  user: holdfast
  # A Secret with the key `password`.
  passwordSecret: ""
  # A Secret with the key `ca.crt`: the CA of the servers' certificates.
  caSecret: ""
  # Where a commit survives the loss of the primary: standby, managed or one.
  copies: standby
  # Creates a Cluster with a synchronous standby. Needs CloudNativePG 1.28 or newer. `helm uninstall` keeps the Cluster.
  cloudNativePG:
    enabled: false
    instances: 3
    size: 50Gi
    # More of the Cluster's spec, such as imageName, resources, and plugins for backups. If you set `bootstrap` to restore
    # a backup, give it the database and the user above as `database` and `owner`.
    spec: {}
    # When to make a backup, if `spec` has a target: a plugin with isWALArchiver, or `backup`. The first field is the
    # second. Leave it empty to schedule them yourself. Backups contain preimages, and a failing archive fills the disk.
    backupSchedule: "0 0 2 * * *"
    # Lets a new Cluster on bitcoin go without a target, or with online volume snapshots alone, which may not restore. If you
    # then lose its disks, you must close all channels.
    withoutBackups: false

# All replicas share one certificate, and all fronts another. Either name two Secrets, or turn on certManager.
tls:
  # Secrets with the keys `tls.crt`, `tls.key` and `ca.crt`.
  replicaSecret: ""
  frontSecret: ""
  # A Secret whose `ca.crt` all pods trust instead of their own. It can hold several CAs and their revocation lists.
  caSecret: ""
  # WARNING: an issuer that signs any name lets this cluster's administrators become operators, and spend your money.
  certManager:
    enabled: false
    # The certificates name spiffe://<domain>/replica/<name> and spiffe://<domain>/front/<name>.
    domain: ""
    # Change it before you revoke the old name.
    name: kubernetes
    # For issuers that demand one, as Vault does by default. Holdfast ignores it.
    commonName: ""
    # Without caSecret, the issuer must put the signers' CA into `ca.crt`.
    issuerRef:
      name: ""
      kind: Issuer
      group: cert-manager.io
    # The doctor and the alerts warn 14 days before a certificate expires.
    duration: 2160h
    renewBefore: 720h

# The Service that peers connect to.
peers:
  # Its public addresses, each with the port 9735.
  announce: []
  type: LoadBalancer
  annotations: {}
  loadBalancerClass: ""
  # The load balancer's networks, only if it sends the PROXY protocol, version 2.
  balancers: []

imagePullSecrets: []

replicas:
  # Required: the image holdfast-node in your registry, with a tag or a digest.
  image: ""
  # One replica leads, so more of them add no throughput.
  count: 3
  # More of node.toml, such as alias, [channels] and [operators]. Keys that the chart sets take precedence.
  config: ""
  # RUST_LOG and other variables, as in a container's spec.
  env: []
  # A standby needs as much as the leader, because it may take over.
  resources:
    requests: {cpu: "1", memory: 2Gi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

fronts:
  # Required: the image holdfast-front in your registry, with a tag or a digest.
  image: ""
  # With autoscaling, the smallest number.
  count: 2
  autoscaling:
    enabled: true
    max: 20
    # Percent of the requested CPU.
    cpu: 60
  # More of front.toml, such as [tor].
  config: ""
  env: []
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# REST, LND's API and webhooks. WARNING: anyone who can read these two Secrets can spend as much as the gateways may.
gateways:
  enabled: false
  # Required: the image holdfast-gateway in your registry, with a tag or a digest.
  image: ""
  count: 2
  # Required, also with certManager: a Secret with an operator's `tls.crt`, `tls.key` and `ca.crt`.
  operatorSecret: ""
  # Required: a Secret with the files of `holdfast-gateway init` (`tls.cert`, `tls.key` and `token.key`), and with those
  # that your webhooks need. The pods have them in /run/gateway.
  filesSecret: ""
  # How long a pod that stops waits for its open calls.
  drainMinutes: 5
  # More of gateway.toml, such as [limits] and [webhooks.NAME].
  config: ""
  env: []
  resources:
    requests: {cpu: 250m, memory: 256Mi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# Each list has entries as under `from` or `to` in a NetworkPolicy, such as `- ipBlock: {cidr: 10.0.1.0/24}`.
networkPolicy:
  enabled: true
  # Required: where the replicas find these. With cloudNativePG, leave out postgres.
  signers: []
  bitcoind: []
  postgres: []
  # Who may call the replicas' API, and who may call the gateways.
  clients: []
  gatewayClients: []
  # Who may read the metrics and the status page. Amounts also need the token in the Secret RELEASE-health.
  monitoring: []
  # Port 53 only. If NodeLocal DNSCache answers on the address of the Service kube-dns, add that address.
  dns:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: kube-system}
      podSelector:
        matchLabels: {k8s-app: kube-dns}
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: kube-system}
      podSelector:
        matchLabels: {k8s-app: node-local-dns}
    # NodeLocal DNSCache and Google's Cloud DNS answer on the pod's own machine.
    - ipBlock: {cidr: 169.254.0.0/16}
  # Fronts may dial any address except these. Add your networks if they use other ranges.
  privateNetworks: [10.0.0.0/8, 100.64.0.0/10, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16]
  # More rules as under `egress`, for Tor, rapid gossip sync or a trace collector.
  replicaEgress: []
  frontEgress: []
  # The same for the receivers of webhooks. Without a rule, gateways reach only the replicas and DNS.
  gatewayEgress: []
