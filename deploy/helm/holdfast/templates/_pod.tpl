{{/* What replicas, fronts and gateways have in common. All take (list $ ROLE). */}}

{{- define "holdfast.podMetadata" -}}
{{- $group := get (first .).Values (print (last .) "s") -}}
labels:
  {{- include "holdfast.selector" . | nindent 2 }}
annotations:
  {{- merge (dict "checksum/config" (sha256sum $group.config)) $group.podAnnotations | toYaml | nindent 2 }}
{{- end }}

{{- define "holdfast.pod" -}}
{{- $group := get (first .).Values (print (last .) "s") -}}
automountServiceAccountToken: false
# Kubernetes would set variables such as HOLDFAST_PEERS_PORT.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: {type: RuntimeDefault}
# Preferences, so that pods still start while a zone is lost.
topologySpreadConstraints:
  {{- range $key := list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
  - topologyKey: {{ $key }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    matchLabelKeys: [pod-template-hash]
    labelSelector:
      matchLabels:
        {{- include "holdfast.selector" $ | nindent 8 }}
  {{- end }}
imagePullSecrets: {{ toJson (first .).Values.imagePullSecrets }}
nodeSelector: {{ toJson $group.nodeSelector }}
tolerations: {{ toJson $group.tolerations }}
{{- with $group.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "holdfast.container" -}}
{{- $group := get (first .).Values (print (last .) "s") -}}
name: {{ last . }}
image: {{ quote $group.image }}
args: [run, --log-format, json]
resources: {{ toJson $group.resources }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
# Only /livez restarts a pod. /readyz fails on all pods at once if a signer or Postgres is away, and no restart mends that.
startupProbe:
  httpGet: {path: /livez, port: health}
  periodSeconds: 2
  failureThreshold: 60
livenessProbe:
  httpGet: {path: /livez, port: health}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 3
readinessProbe:
  httpGet: {path: /readyz, port: health}
  periodSeconds: 3
  timeoutSeconds: 3
  failureThreshold: 2
{{- end }}

{{/* No subPath: with it, a pod would never see a renewed certificate. */}}
{{- define "holdfast.mounts" -}}
- {name: config, mountPath: /etc/holdfast, readOnly: true}
- {name: secrets, mountPath: /run/holdfast, readOnly: true}
{{- end }}

{{/* Ends inside the list of sources, so that the caller can add more. */}}
{{- define "holdfast.volumes" -}}
- name: config
  configMap: {name: {{ (first .).Release.Name }}-{{ last . }}s}
- name: secrets
  projected:
    defaultMode: 288 # 0440
    sources:
      - secret:
          name: {{ include "holdfast.tlsSecret" . | quote }}
          items:
            - {key: tls.crt, path: tls.crt}
            - {key: tls.key, path: tls.key}
      - secret:
          name: {{ (first .).Values.tls.caSecret | default (include "holdfast.tlsSecret" .) | quote }}
          items:
            - {key: ca.crt, path: ca.crt}
{{- end }}
