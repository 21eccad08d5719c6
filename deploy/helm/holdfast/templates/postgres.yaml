{{- define "holdfast.clusterDefaults" -}}
{{- $name := print .Release.Name "-postgres" }}
{{- $present := lookup "postgresql.cnpg.io/v1" "Cluster" .Release.Namespace $name }}
{{- $servers := dict "matchLabels" (dict "cnpg.io/cluster" $name "cnpg.io/podRole" "instance") }}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $servers }}
affinity:
  # This turns CloudNativePG's own preference from machines to zones.
  topologyKey: topology.kubernetes.io/zone
  additionalPodAntiAffinity:
    {{- if or (not $present) (dig "spec" "affinity" "additionalPodAntiAffinity" "requiredDuringSchedulingIgnoredDuringExecution" "" $present) }}
    requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $apart }}]
    {{- else }}
    # Its servers may be bound to disks of one machine, and would not start again.
    preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $apart }}}]
    {{- end }}
primaryUpdateMethod: switchover
postgresql:
  parameters: {max_slot_wal_keep_size: 8GB}
  synchronous: {method: any, number: 1}
{{- end }}

{{- define "holdfast.clusterDemands" -}}
instances: {{ .cloudNativePG.instances }}
storage: {size: {{ .cloudNativePG.size }}}
postgresql:
  # A node that loses a commit must close channels. So commits wait for a standby, and only one that has them all is promoted.
  synchronous: {dataDurability: required, failoverQuorum: true}
{{- if not .cloudNativePG.spec.bootstrap }}
bootstrap:
  initdb: {database: {{ quote .database }}, owner: {{ quote .user }}, dataChecksums: true}
{{- end }}
{{- end }}

{{- with .Values.postgres }}
{{- if .cloudNativePG.enabled }}
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata:
  name: {{ $.Release.Name }}-postgres
  labels: {{- include "holdfast.selector" (list $ "postgres") | nindent 4 }}
  annotations:
    # Deleting a Cluster deletes its disks, and with them the state of all channels.
    helm.sh/resource-policy: keep
spec:
  {{- $defaults := include "holdfast.clusterDefaults" $ | fromYaml }}
  {{- $demands := include "holdfast.clusterDemands" . | fromYaml }}
  {{- mergeOverwrite $defaults (deepCopy .cloudNativePG.spec) $demands | toYaml | nindent 2 }}
{{- $method := include "holdfast.backupMethod" .cloudNativePG.spec }}
{{- if and $method .cloudNativePG.backupSchedule }}
---
apiVersion: postgresql.cnpg.io/v1
kind: ScheduledBackup
metadata:
  name: {{ $.Release.Name }}-postgres
  labels: {{- include "holdfast.selector" (list $ "postgres") | nindent 4 }}
spec:
  cluster: {name: {{ $.Release.Name }}-postgres}
  schedule: {{ quote .cloudNativePG.backupSchedule }}
  # Archived WAL is useless without a first backup.
  immediate: true
  {{- $method | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
