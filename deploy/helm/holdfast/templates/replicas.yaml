{{- $role := list . "replica" }}
{{- $name := print .Release.Name "-replicas" }}
{{- $postgres := .Values.postgres }}
{{- if $postgres.cloudNativePG.enabled }}
{{- $cluster := print .Release.Name "-postgres" }}
{{- $postgres = merge (dict "hosts" (list (printf "%s-rw.%s.svc" $cluster .Release.Namespace)) "passwordSecret" (print $cluster "-app") "caSecret" (print $cluster "-ca")) (omit $postgres "hosts" "passwordSecret" "caSecret") }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "holdfast.selector" $role | nindent 4 }}
spec:
  replicas: {{ .Values.replicas.count }}
  # An old replica stops only when a new one could take over, and has been in DNS for longer than caches keep an answer.
  minReadySeconds: 30
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "holdfast.selector" $role | nindent 6 }}
  template:
    metadata: {{- include "holdfast.podMetadata" $role | nindent 6 }}
    spec:
      {{- include "holdfast.pod" $role | nindent 6 }}
      # A leader waits for payments in flight, and hands over.
      terminationGracePeriodSeconds: 90
      containers:
        - {{- include "holdfast.container" $role | nindent 10 }}
          ports:
            - {name: api, containerPort: 9736}
            - {name: health, containerPort: 9737}
            - {name: fronts, containerPort: 9738}
          env:
            {{- include "holdfast.env" (dict
              "HOLDFAST_NODE__NETWORK" .Values.network
              "HOLDFAST_NODE__INSTANCE" "%H"
              "HOLDFAST_NODE__TLS__CERTIFICATE" "/run/holdfast/tls.crt"
              "HOLDFAST_NODE__TLS__KEY" "/run/holdfast/tls.key"
              "HOLDFAST_NODE__TLS__CA" "/run/holdfast/ca.crt"
              "HOLDFAST_NODE__POSTGRES__HOST" $postgres.hosts
              "HOLDFAST_NODE__POSTGRES__PORT" $postgres.port
              "HOLDFAST_NODE__POSTGRES__DATABASE" $postgres.database
              "HOLDFAST_NODE__POSTGRES__USER" $postgres.user
              "HOLDFAST_NODE__POSTGRES__PASSWORD_FILE" "/run/holdfast/postgres.password"
              "HOLDFAST_NODE__POSTGRES__CA_FILE" "/run/holdfast/postgres-ca.crt"
              "HOLDFAST_NODE__POSTGRES__COPIES" $postgres.copies
              "HOLDFAST_NODE__SIGNER__ENDPOINTS" .Values.signers
              "HOLDFAST_NODE__BITCOIND__URL" .Values.bitcoind.url
              "HOLDFAST_NODE__BITCOIND__USER" .Values.bitcoind.user
              "HOLDFAST_NODE__BITCOIND__PASSWORD_FILE" "/run/holdfast/bitcoind.password"
              "HOLDFAST_NODE__PEERS__ANNOUNCE" .Values.peers.announce
              "HOLDFAST_NODE__API__LISTEN" "0.0.0.0:9736"
              "HOLDFAST_NODE__HEALTH__LISTEN" "0.0.0.0:9737"
              "HOLDFAST_NODE__FRONTS__LISTEN" "0.0.0.0:9738"
            ) | trim | nindent 12 }}
            {{- with .Values.replicas.env }}{{ toYaml . | nindent 12 }}{{ end }}
          volumeMounts: {{- include "holdfast.mounts" $role | nindent 12 }}
      volumes:
        {{- include "holdfast.volumes" $role | nindent 8 }}
              - secret:
                  name: {{ quote .Values.bitcoind.passwordSecret }}
                  items: [{key: password, path: bitcoind.password}]
              - secret:
                  name: {{ quote $postgres.passwordSecret }}
                  items: [{key: password, path: postgres.password}]
              # Without this Secret, nobody can log in at the health listener, which then shows no amounts.
              - secret:
                  name: {{ .Release.Name }}-health
                  optional: true
                  items: [{key: node-health.token, path: node-health.token}]
              # Only this key: CloudNativePG keeps the authority's private key in the same Secret.
              - secret:
                  name: {{ quote $postgres.caSecret }}
                  items: [{key: ca.crt, path: postgres-ca.crt}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "holdfast.selector" $role | nindent 4 }}
data:
  node.toml: {{ toJson .Values.replicas.config }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "holdfast.selector" $role | nindent 4 }}
spec:
  clusterIP: None
  # Fronts and operators must find a leader that is not ready: it may be handing over, or paying without bitcoind.
  publishNotReadyAddresses: true
  ipFamilies: [IPv4]
  selector: {{- include "holdfast.selector" $role | nindent 4 }}
  ports:
    - {name: api, port: 9736}
    - {name: health, port: 9737}
    - {name: fronts, port: 9738}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "holdfast.selector" $role | nindent 4 }}
spec:
  maxUnavailable: 1
  # While no replica could take over, a drain must not evict the leader.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {{- include "holdfast.selector" $role | nindent 6 }}
