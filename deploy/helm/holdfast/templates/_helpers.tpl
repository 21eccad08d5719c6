{{/* These take (list $ ROLE), where ROLE is replica, front or gateway. */}}

{{- define "holdfast.selector" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The secret's name contains the identity, so that a new identity restarts the pods: a running program refuses it. */}}
{{- define "holdfast.tlsSecret" -}}
{{- $ := first . }}
{{- if eq (last .) "gateway" -}}
{{ $.Values.gateways.operatorSecret }}
{{- else if $.Values.tls.certManager.enabled -}}
{{ $.Release.Name }}-{{ last . }}-{{ $.Values.tls.certManager.name }}
{{- else -}}
{{ get $.Values.tls (print (last .) "Secret") }}
{{- end }}
{{- end }}

{{/* Takes a dict. Writes its lists as the programs read them, and leaves out empty ones so that `config` can set them. */}}
{{- define "holdfast.env" -}}
{{- range $name, $value := . }}
{{- if $value }}
- name: {{ $name }}
  value: {{ kindIs "slice" $value | ternary (toJson $value) $value | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a Cluster's spec. Prints how a ScheduledBackup reaches its target, or nothing if it has none. */}}
{{- define "holdfast.backupMethod" -}}
{{- $archiver := "" }}
{{- range .plugins }}
{{- if and .isWALArchiver (dig "enabled" true .) }}{{ $archiver = .name }}{{ end }}
{{- end }}
{{- if $archiver -}}
method: plugin
pluginConfiguration: {name: {{ quote $archiver }}}
{{- else if dig "backup" "barmanObjectStore" "" . -}}
method: barmanObjectStore
{{- else if dig "backup" "volumeSnapshot" "" . -}}
method: volumeSnapshot
{{- end }}
{{- end }}

{{/*
Takes a Cluster's spec. Prints "true" if its backups can be restored. A volume snapshot of a running server cannot be
without a WAL archive, and CloudNativePG takes such snapshots unless `online` is false.
*/}}
{{- define "holdfast.canRestore" -}}
{{- $method := include "holdfast.backupMethod" . }}
{{- if eq $method "method: volumeSnapshot" }}
{{- if eq (dig "backup" "volumeSnapshot" "online" true . | toString) "false" }}true{{ end }}
{{- else if $method }}true{{ end }}
{{- end }}
