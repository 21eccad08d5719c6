{{- define "holdfast.pods" -}}
[{podSelector: {matchLabels: {{ include "holdfast.selector" . | fromYaml | toJson }}}}]
{{- end }}

{{- $policy := .Values.networkPolicy }}
{{- if $policy.enabled }}
{{- $replicas := include "holdfast.pods" (list . "replica") }}
{{- $signerPorts := list }}
{{- range .Values.signers }}
{{- $signerPorts = append $signerPorts (dict "port" (splitList ":" . | last | atoi)) }}
{{- end }}
{{- $bitcoindPort := regexFind ":[0-9]+(/|$)" .Values.bitcoind.url | trimAll ":/" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-replicas
  labels: {{- include "holdfast.selector" (list . "replica") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "holdfast.selector" (list . "replica") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: {{ include "holdfast.pods" (list . "front") }}
      ports: [{port: 9738}]
    - from: {{ $replicas }}
      ports: [{port: 9736}]
    {{- if .Values.gateways.enabled }}
    - from: {{ include "holdfast.pods" (list . "gateway") }}
      ports: [{port: 9736}]
    {{- end }}
    {{- with $policy.clients }}
    - from: {{ toJson . }}
      ports: [{port: 9736}]
    {{- end }}
    {{- with $policy.monitoring }}
    - from: {{ toJson . }}
      ports: [{port: 9737}]
    {{- end }}
  egress:
    - to: {{ toJson $policy.dns }}
      ports: [{port: 53, protocol: UDP}, {port: 53}]
    - to: {{ $replicas }}
      ports: [{port: 9736}]
    - to: {{ toJson $policy.signers }}
      ports: {{ uniq $signerPorts | toJson }}
    - to: {{ toJson $policy.bitcoind }}
      ports: [{port: {{ $bitcoindPort }}}]
    {{- if .Values.postgres.cloudNativePG.enabled }}
    - to: [{podSelector: {matchLabels: {cnpg.io/cluster: {{ .Release.Name }}-postgres}}}]
    {{- else }}
    - to: {{ toJson $policy.postgres }}
    {{- end }}
      ports: [{port: {{ .Values.postgres.port }}}]
    {{- with $policy.replicaEgress }}{{ toYaml . | nindent 4 }}{{ end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-fronts
  labels: {{- include "holdfast.selector" (list . "front") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "holdfast.selector" (list . "front") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 9735}]
    {{- with $policy.monitoring }}
    - from: {{ toJson . }}
      ports: [{port: 9739}]
    {{- end }}
  egress:
    - to: {{ toJson $policy.dns }}
      ports: [{port: 53, protocol: UDP}, {port: 53}]
    - to: {{ $replicas }}
      ports: [{port: 9738}]
    # Peers listen on any port. The signers, bitcoind and Postgres are left out even if their addresses are public.
    {{- $except := $policy.privateNetworks }}
    {{- range concat $policy.signers $policy.bitcoind $policy.postgres }}
    {{- $cidr := dig "ipBlock" "cidr" "" . }}
    {{- if and (contains "." $cidr) (ne $cidr "0.0.0.0/0") }}{{ $except = append $except $cidr }}{{ end }}
    {{- end }}
    - to: [{ipBlock: {cidr: 0.0.0.0/0, except: {{ uniq $except | toJson }}}}]
      ports: [{protocol: TCP}]
    {{- with $policy.frontEgress }}{{ toYaml . | nindent 4 }}{{ end }}
{{- if .Values.gateways.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-gateways
  labels: {{- include "holdfast.selector" (list . "gateway") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "holdfast.selector" (list . "gateway") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    {{- with $policy.gatewayClients }}
    - from: {{ toJson . }}
      ports: [{port: 9740}]
    {{- end }}
    {{- with $policy.monitoring }}
    - from: {{ toJson . }}
      ports: [{port: 9741}]
    {{- end }}
  egress:
    - to: {{ toJson $policy.dns }}
      ports: [{port: 53, protocol: UDP}, {port: 53}]
    - to: {{ $replicas }}
      ports: [{port: 9736}]
    {{- with $policy.gatewayEgress }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
{{- end }}
