{{- /* Renders nothing. values.schema.json checks the form of each value; this file lists those that are missing or conflict. */}}
{{- $errors := list }}
{{- with .Values }}
{{- $cnpg := .postgres.cloudNativePG.enabled }}
{{- /* An upgrade, a restore, and an install beside the Cluster that `helm uninstall` has kept must wait for no choice. */}}
{{- $createsCluster := and $cnpg $.Release.IsInstall (not (dig "bootstrap" "recovery" "" .postgres.cloudNativePG.spec))
  (not (lookup "postgresql.cnpg.io/v1" "Cluster" $.Release.Namespace (print $.Release.Name "-postgres"))) }}
{{- $hasBackups := include "holdfast.canRestore" .postgres.cloudNativePG.spec }}
{{- $issuer := .tls.certManager }}
{{- $policy := .networkPolicy }}
{{- $range := "such as [{ipBlock: {cidr: 10.0.1.0/24}}]" }}
{{- range list
  (list (not (regexMatch "^[a-z][a-z0-9-]{0,29}$" $.Release.Name))
    "the release's name must start with a letter and have at most 30 letters, digits and hyphens")
  (list (not .network) "pass the values.json of 'holdfast init', or set network to bitcoin, testnet4, signet or regtest")
  (list (not .signers) "set signers to the host:port of each signer")
  (list (not .bitcoind.url) "set bitcoind.url to the host:port of bitcoind's RPC")
  (list (not .bitcoind.passwordSecret) "set bitcoind.passwordSecret to a Secret with the key 'password'")
  (list (not .replicas.image) "set replicas.image to the image holdfast-node in your registry")
  (list (not .fronts.image) "set fronts.image to the image holdfast-front in your registry")
  (list (and .gateways.enabled (not .gateways.image)) "set gateways.image to the image holdfast-gateway in your registry")
  (list (and .gateways.enabled (not .gateways.operatorSecret)) "set gateways.operatorSecret to a Secret with an operator's certificate")
  (list (and .gateways.enabled (not .gateways.filesSecret)) "set gateways.filesSecret to a Secret with the files of 'holdfast-gateway init'")
  (list (and (not $cnpg) (not (and .postgres.hosts .postgres.passwordSecret .postgres.caSecret)))
    "set postgres.hosts, postgres.passwordSecret and postgres.caSecret, or postgres.cloudNativePG.enabled")
  (list (and $cnpg (or .postgres.hosts .postgres.passwordSecret .postgres.caSecret $policy.postgres (ne (int .postgres.port) 5432) (ne .postgres.copies "standby")))
    "with postgres.cloudNativePG, remove hosts, port, passwordSecret, caSecret and copies from postgres, and networkPolicy.postgres")
  (list (and $createsCluster (eq .network "bitcoin") (not $hasBackups) (not .postgres.cloudNativePG.withoutBackups))
    "a new database on bitcoin needs backups: add a plugin with isWALArchiver to postgres.cloudNativePG.spec.plugins (volume snapshots alone need online: false), or accept the risk with postgres.cloudNativePG.withoutBackups")
  (list (and (not $issuer.enabled) (not (and .tls.replicaSecret .tls.frontSecret)))
    "set tls.replicaSecret and tls.frontSecret, or tls.certManager.enabled")
  (list (and .tls.replicaSecret (eq .tls.replicaSecret .tls.frontSecret))
    "tls.replicaSecret and tls.frontSecret must differ: each role needs its own certificate")
  (list (and $issuer.enabled (or .tls.replicaSecret .tls.frontSecret))
    "with tls.certManager, remove tls.replicaSecret and tls.frontSecret")
  (list (and $issuer.enabled (not (and $issuer.domain $issuer.issuerRef.name)))
    "set tls.certManager.domain to the signers' trust domain, and tls.certManager.issuerRef.name to your issuer")
  (list (and .peers.loadBalancerClass (ne .peers.type "LoadBalancer"))
    "remove peers.loadBalancerClass, or set peers.type to LoadBalancer")
  (list (and .fronts.autoscaling.enabled (gt (int .fronts.count) (int .fronts.autoscaling.max)))
    "raise fronts.autoscaling.max to at least fronts.count")
  (list (and .fronts.autoscaling.enabled (not (dig "requests" "cpu" "" .fronts.resources)))
    "set fronts.resources.requests.cpu, which the autoscaler compares with the load")
  (list (and $policy.enabled (not $policy.signers)) (print "set networkPolicy.signers to the signers' addresses, " $range))
  (list (and $policy.enabled (not $policy.bitcoind)) (print "set networkPolicy.bitcoind to bitcoind's addresses, " $range))
  (list (and $policy.enabled (not $cnpg) (not $policy.postgres)) (print "set networkPolicy.postgres to Postgres' addresses, " $range))
}}
{{- if first . }}{{ $errors = append $errors (last .) }}{{ end }}
{{- end }}
{{- end }}
{{- if $errors }}{{ fail (print "the values are incomplete or conflict:\n- " (join "\n- " $errors)) }}{{ end }}
